# The broker of the web page. docs/tokens.md has the steps.
data_dir: web-app-data

# An event's topic is named after the client id, so no client may choose its own id.
listeners:
  devices: {port: 1883, use_username_as_clientid: true, auth: {jwt: false}}
  web: {port: 8083, use_username_as_clientid: true, websocket: /mqtt, origins: ["http://127.0.0.1:8000"]}

auth:
  password_file: passwd
  jwt: {issuer: "http://127.0.0.1:9000", audience: highway}
  acl:
    - {allow: [publish, subscribe], listener: devices, topic: "devices/%u/#"}
    - {allow: replay, topic: "$highway/connections/%{devices}"}

topics:
  # Compaction keeps each client's newest event, whatever the retention of other logs.
  - {topic: "$highway/connections/#", log: connections, cleanup: compact}
