# yaml-language-server: $schema=highway.schema.json
#
# Configuration of Highway, with the keys and their defaults. Check a change with `highway config check highway.yaml`.
#
# Durations are written 100ms, 30s, 15m, 1h30m, 7d; sizes 64KiB, 1MiB, 10GiB, or in powers of ten 10GB. A number
# without its unit is an error. Paths are relative to the folder of this file. Every key can also come from the
# environment, which wins: HIGHWAY__LISTENERS__LOCAL__PORT=1884. Files conf.d/*.yaml beside this one are laid over it in
# the order of their names: sections are joined, lists grow, a later value replaces an earlier one, `null` removes a key.

# The data directory.
data_dir: highway-data

# Addresses that clients connect to, by name (a-z, 0-9, - and _). A client can use any of them for the same session.
listeners:
  local:
    bind: 127.0.0.1 # address or host name; "::1" and "::" are IPv6, and "0.0.0.0" is all of IPv4 only
    port: 1883 # 0 takes any free port
  # secure:
  #   bind: 0.0.0.0
  #   port: 8883
  #   tls: # TLS 1.2 and 1.3; files in PEM form. An EC key makes quicker handshakes than RSA.
  #     certfile: server.pem # the certificate, followed by those of its issuers, without the root
  #     keyfile: server.key # its key, without a password; without this line, the key is in certfile
  #     cafile: devices.pem # certificates of clients have to come from one of these; clients may have none
  #     require_certificate: true # refuse clients without one
  #     crlfile: revoked.pem # refuse certificates that their authority has revoked
  #     login: password # a client needs a password as well; `certificate` ignores passwords, `either` accepts both
  #   auth: {password_file: passwd} # who may connect here, in place of the same keys of `auth:` below
  #   proxy: {trusted: [10.0.0.5]} # all clients come through this proxy, which names them with the PROXY protocol
  # programs:
  #   socket: /run/highway/mqtt.sock # a Unix socket
  # web:
  #   port: 8083
  #   websocket: /mqtt # MQTT over WebSocket, under this path or `any`; also with tls
  #   # Web sites whose pages may connect. Without this key: those of any site where a password is needed, and none where
  #   # browsers can connect without a password. Other clients send no web site and are not checked.
  #   origins: [https://dashboard.example.com]

# The dashboard, metrics and the HTTP API. Without a token, every program that can reach the address can use them, so the
# address has to be on this machine. Without this section, only the socket `admin.sock` in the data directory serves them:
# `highway status`, `log` and `sessions` use it.
http:
  bind: 127.0.0.1
  port: 8080 # 0 takes any free port
  # A file with the token that every request needs, also those of the dashboard. Required if bind is not on this machine.
  # Use a reverse proxy with TLS there, to keep the token secret. Make one: openssl rand -hex 24
  # token:
  #   file: http-token
  # A second token, which can read everything and change nothing: for Grafana and Prometheus.
  # read_token:
  #   file: http-read-token

# Whether listeners that are open to the network (such as 0.0.0.0) may let clients connect without a password or a
# certificate. As long as this is false, such a listener is an error.
insecure: false

# Which clients may connect, and what they may do. To open the broker to the network, replace `anonymous: true` with
# `password_file: passwd`. The user name of a client with a certificate that the listener's cafile signed is the
# certificate's common name.
auth:
  anonymous: true # clients may connect without a password; without this line, they may not
  # Users and hashes, in mosquitto's format; `highway users` changes it. Mode 0600, or for the service 0640 with its group.
  # A reload disconnects the clients of users that are no longer in it. Clients whose password has changed stay connected.
  # password_file: passwd
  # plugins: # of amqtt, for users that are not in the password file; {file: ...} reads a secret from a file
  #   amqtt.contrib.jwt.UserAuthJwtPlugin: {secret_key: {file: jwt.key}, user_claim: sub}
  plugin_timeout: 5s # if a plugin takes longer, the client is refused
  plugin_cache: 1m # how long decisions of plugins are remembered
  # Access rules. The first that matches decides; without a match, the client is refused. The rights:
  #   publish    messages, and the will of a connection
  #   subscribe  to topics, and receive new messages
  #   replay     stored messages: $replay, $log and the user property replay-from
  #   fetch      one stored message, and the bounds of its log: $fetch, $range
  # A topic filter is allowed if one rule covers all of it. If a rule denies a part of it, the client doesn't get messages of
  # that part. A subscription whose filter is no longer allowed is paused: it keeps its position and its unacknowledged
  # messages, and goes on from there when a rule allows it again.
  # In a topic filter, %u stands for the user name and %c for the client id. Every client chooses its client id
  # itself, so use %u to keep devices apart. If the name is empty or contains + # /, the rule does not match. $SYS/# needs
  # a rule of its own. The keys user, client, listener and anonymous limit a rule to some clients.
  # acl:
  #   - {deny: [subscribe, replay, fetch], topic: highway/+/secret}
  #   - {allow: publish, topic: highway/%u/#}
  #   - {allow: [subscribe, replay], user: dashboard, topic: highway/#}
  #   - {allow: subscribe, client: probe-7, topic: $SYS/#}
  acl_denied: drop # messages without a right to publish, before MQTT 5: acknowledge and drop them, or `close` the connection
  acl_wide_subscriptions: refuse # filters that no rule allows as a whole; `filter` grants them, and skips denied messages
  acl_denied_will: refuse # clients that may not publish their will; `drop` lets them connect without it

# Log lines on standard error. The same error of the same client is written once a minute, with a count.
logging:
  format: text # or json: one object a line
  level: info # debug, info, warning or error

# `highway reload`, SIGHUP and `systemctl reload` apply a changed configuration. The broker can also look for changes:
reload:
  watch: 0s # how often, such as 5s; it reloads when the files have changed and are complete. 0s: never

# Limits of clients. A rate is a number, or a size, for each s, m or h: 300/m allows 300 at once, and 300 in each minute. The
# broker stops reading from a client that exceeds a rate, and drops no message for that.
limits:
  # Open connections. If all are in use, the oldest one that is not logged in is closed for a new one. There are fewer
  # if the limit of open files (`ulimit -Hn`) is too low; a warning at the start says how many.
  max_connections: 10000
  # Open connections from one IP address. All clients behind Docker's proxy, NAT or a load balancer have the same one.
  # Lower this if each client has its own address.
  max_connections_per_address: 10000
  # Time from the connection to a complete CONNECT, including TLS and WebSocket handshakes. The default is long enough
  # for a bad radio link.
  connect_timeout: 10s
  # Largest CONNECT packet. The default is enough for a long password (JWT) and a will of some kilobytes. Together,
  # clients that are not logged in may use 64 MiB; then the oldest is disconnected.
  max_connect_packet: 64KiB
  # CONNECTs from one IP address. Further ones wait, at most for `connect_timeout`. The default keeps the CONNECTs of
  # one address from taking the whole core.
  connect_rate_per_address: 60000/m
  # CONNECTs with one client id. Further ones wait, at most for `connect_timeout`. This slows down two devices with
  # the same id, which disconnect each other again and again.
  reconnect_rate: 300/m
  # Largest packet. A client that announces a larger one is disconnected before the packet is read.
  max_packet: 1MiB
  # Longest topic name or topic filter, in UTF-8. The default is the maximum of MQTT.
  max_topic_bytes: 65535B
  # Levels of a topic name or topic filter. The default is that of mosquitto; real topics have fewer than 20.
  max_topic_levels: 201
  # Messages of one client, for example `1000/s`. Further ones wait in the network. There is no limit by default,
  # because the right one depends on your devices. Publishers always wait while the disk is behind.
  publish_rate: unlimited
  # Bytes that one client sends, for example `1MiB/s`. Further ones wait in the network.
  publish_bytes: unlimited
  # New topics that one client publishes on. Further ones wait in the network. The default lets a gateway bring
  # 200,000 at once, and slows down a client that invents names.
  new_topics: 200000/m
  # Unacknowledged QoS 1 and 2 messages from one MQTT 5 client. Don't use 32768 to 65534: Paho Java reads them as
  # negative numbers.
  receive_maximum: 65535
  # Longest keep alive of an MQTT 5 client, in whole seconds. A client that asks for more, or for none, gets this.
  max_keep_alive: unlimited
  # Unacknowledged QoS 1 and 2 messages to one client. With a lower number, a client catches up more slowly.
  max_inflight: 1000
  # With `2s`, a member of a `$share` group gets 20 unacknowledged messages, and as many more as it acknowledges in
  # that time. The members then share a backlog evenly, but one that acknowledges only after more than 20 messages
  # stalls.
  share_ahead: unlimited
  # Rate of stored messages to one client, for example `10MiB/s`. It also applies to shared subscriptions, and to each
  # address over HTTP. Live messages don't count.
  catchup_bytes: unlimited
  # Bytes for one subscriber that can't wait in a log: retained messages, replies to `$fetch`, and `$SYS` topics. The
  # size limits those that are unsent, and those that are unacknowledged. A slow client takes at most four times this,
  # and one large message.
  write_buffer: 256KiB
  # How long received packets may wait while many clients are active, so that the broker handles them together and
  # needs less processor time. A quiet broker and a lone client never wait. 0s: no client waits.
  max_read_delay: 2ms
  # Subscriptions of one session. The same number of requests to the log (`$replay/-100/...`, `$fetch`, `$range`) may
  # wait for their answer.
  max_subscriptions: 10000
  # Persistent sessions, a few KiB each while the client is offline. The broker refuses a further one, unless
  # `max_idle_sessions_per_user` lets it end another one.
  max_sessions: 250000
  # Offline sessions that one user keeps once `max_sessions` is reached. If a user has more, each new session ends the
  # one of that user that has been offline longest, and the broker logs a warning. So a device that invents client ids
  # can't lock others out.
  max_idle_sessions_per_user: 10000
  # How long a persistent session is kept while its client is offline. An MQTT 5 client can ask for less. A client
  # that stays away longer loses its subscriptions and positions, even if its messages are still stored.
  session_expiry: 90d
  # After a restart of the broker, the will of a client is published if the client does not connect again within this
  # time. A will with a delay of its own waits for that delay.
  will_grace: 30s
  # Topics with a retained message. Messages on further topics are stored and delivered, but not retained.
  max_retained: 250000
  # Topic names, properties and payloads of all retained messages, which are in memory twice, and in each checkpoint.
  # A message beyond this is stored and delivered, but not retained, and the older retained message of its topic is
  # deleted.
  max_retained_bytes: 128MiB
  # Memory for the large wills, wills without a session, many or long subscriptions and the like of all clients
  # together. One user gets half of it at most, and more is refused. Packets that have arrived in part may take as
  # much again. If they need more, the broker closes the connection that has been silent longest.
  max_held_bytes: 128MiB

# Memory for the newest messages of all logs together, until they are in segment files. Publishers wait while it
# is full, because of a slow disk. The process needs about 100 MiB more, and half a MiB for each client that publishes without
# pause.
memory_budget: 256MiB

# Settings for all topic entries that don't have their own. ../docs/configuration.md#defaults lists them.
# defaults:
#   durability: SAFE
#   retention: 30d

# The topic entries: a list, or the path of a file with the list.
topics: topics.yaml

# Messages that match no topic entry: `store` keeps them in the log `other`. `reject` refuses them: an MQTT 5 client gets
# reason code 0x87, and the connection of an older client is closed, unless it used QoS 0.
unmatched: store

# Replayed messages arrive with the prefix of their filter, such as $replay/earliest/. With `plain`, they arrive on their own
# topic, which libraries that dispatch by filter drop.
replay_topics: prefixed

# Sparkplug B: retain the birth certificates of edge nodes and devices below $sparkplug/certificates/, for applications that
# connect later.
sparkplug_certificates: false

# Connections to other brokers, by name. A bridge forwards messages from the logs, and continues after an outage where it
# stopped. ../docs/gateways.md explains them.
bridges: {}
#   site7:
#     addresses: [central.example:8883, backup.example:8883] # in this order
#     client_id: gateway-site7 # default: name of the bridge and id of the data directory
#     username: site7
#     password: {file: site7.password}
#     tls: {cafile: ca.pem, certfile: site7.pem, keyfile: site7.key} # all are optional, and read again at every connect
#     topics:
#       - {from: "plant/#", to: "site7/%t", qos: 1, exclude: ["plant/debug/#"], max_age: 7d}
#       - 'commands/# in 1 "" site7/' # or as the `topic` lines of mosquitto
#     start: stored # a new bridge starts with new messages; earliest: with the oldest; latest: never send old messages
#     live_first: false # after an outage, send new messages first
#     max_inflight: 2000 # messages that may wait for an acknowledgement
#     rate_limit: 64KiB/s # default: unlimited
#     schedule: ["22:00-06:00"] # default: always connected
#     backoff: 1s..5m # pause before the next attempt to connect: the first and the longest
#     connect_timeout: 10s # for each of TCP, TLS and the login; it doubles after each attempt that took longer
#     ack_timeout: 30s # if an answer is due and no bytes move for this long, connect again and resend
#     on_refused: skip # set a message aside that the receiving broker can never take; or stop
#     retain: keep # or drop: send retained messages as ordinary ones
#     max_hops: 1 # bridges that a message may cross
#     notifications: both # or local, off: state 1 or 0 on $SYS/broker/connection/site7/state
#     state_topic: site7/state # instead of that topic, on the other broker
#     keepalive: 1m
#     bind: 192.168.1.5 # local address to connect from
#     protocol: 5 # or 3.1.1
#     transport: tcp # or websocket

# Databases and directories that continuously get the messages of some topics, by name. ../docs/sinks.md explains them.
sinks: {}
#   warehouse:
#     topics: ["plant/#"]
#     columns: # values of JSON payloads
#       speed_kmh: {type: float, required: true} # skip messages without this value
#       latitude: {type: float, field: gps.lat}
#     payload: false # write the whole payload, too; default: only without columns
#     start: earliest # or latest: a new sink starts with the next message
#     backoff: 1s..1m # pause before the next attempt: the first and the longest
#     timeout: 1m # if a database makes no progress for this long, try again with a smaller batch
#     postgresql: # or one of those below
#       url: postgresql://highway@db.example/plant?sslmode=require
#       password: {file: db.password}
#       table: readings
#     influxdb: {url: "http://influx.example:8086/write?db=plant", token: {file: influx.token}, measurement: plant, tags: [site]}
#     http: {url: "https://app.example/readings", token: {file: app.token}, cafile: ca.pem} # influxdb takes cafile too
#     notify: {urls: {file: notify.urls}, pause: 10s..5m} # e-mail, ntfy, Telegram, Slack and others
#     parquet: {directory: /srv/readings, period: hour} # or day

# Settings for the whole data directory. The defaults suit a machine with its own disk.
storage:
  engine: embedded # in data_dir. jetstream: on NATS servers, which several nodes share
  servers: [] # jetstream: for example ["nats://10.0.0.1:4222", "nats://10.0.0.2:4222", "nats://10.0.0.3:4222"]
  monitors: [] # jetstream: for example ["http://10.0.0.1:8222", ...]; SAFE needs them, to check that the servers sync
  replicas: 3 # jetstream: how many of the servers have each message
  # cafile: nats-ca.pem # jetstream: authorities of the NATS servers' certificates, in PEM form; it turns TLS on
  # certfile: node.pem # jetstream: certificate that this node shows to the NATS servers
  # keyfile: node.key # jetstream: private key of certfile, unless it is in that file
  # credentials: node.creds # jetstream: `.creds` file with the JWT and the seed of a NATS user
  journal_file_bytes: 64MiB # size of a journal file; a few of them are used in turn
  checkpoint_interval: 5s # a restart replays the journal since the last checkpoint
  checkpoint_bytes: 64MiB # after so much of the journal, the next checkpoint comes earlier
  cache_bytes: 64MiB # decoded frames, for subscribers that catch up
  max_backlog_bytes: 16MiB # publishers wait while more than this waits for the journal
  max_bytes: unlimited # size of all logs together; beyond it, the largest loses its oldest segments
  reaper_interval: 30s # how often old segments are deleted
  scrub_rate: 4MiB/s # stored data is read again at this rate, to find damage early. 0B/s: never
  scrub_interval: 1d # how often all of it is read again
  reserve_bytes: 64MiB # disk space that is kept free for cleaning up when the disk is full
