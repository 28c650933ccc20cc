# The broker of a home with Home Assistant and Zigbee2MQTT, which keeps all values of a year: highway serve -c highway.yaml
# Create a user for each first: highway users add homeassistant --file passwd; highway users add zigbee2mqtt --file passwd
# Create the dashboard's token too: (umask 077; openssl rand -hex 24 > http-token)
data_dir: highway-data
listeners:
  home: {bind: 0.0.0.0, port: 1883}
http: {bind: 127.0.0.1, port: 8080, token: {file: http-token}}
auth: {anonymous: false, password_file: passwd}
limits: {max_packet: 16MiB} # Zigbee2MQTT publishes the list of all its devices as one message, with up to 35 KB for each
topics:
  - {topic: homeassistant/#, log: discovery, cleanup: compact} # the newest description of each device
  - {topic: zigbee2mqtt/bridge/#, log: zigbee-bridge, retention: 7d}
  - {topic: zigbee2mqtt/#, log: zigbee, retention: 365d}
