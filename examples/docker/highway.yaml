# The broker inside a container.
data_dir: /var/lib/highway
# Clients may connect without a password. The broker listens on all addresses of the container, but compose.yaml publishes
# the port to this machine only. Before you publish it to the network, replace this line with `auth: {password_file: ...}`.
insecure: true
listeners:
  container: {bind: 0.0.0.0, port: 1883}
# entrypoint.py creates the tokens.
http:
  bind: 0.0.0.0
  port: 8080
  token: {file: /var/lib/highway/http-token}
  read_token: {file: /var/lib/highway/http-read-token} # for Grafana and Prometheus
topics:
  - {topic: highway/+/telemetry, log: telemetry, durability: BALANCED, retention: 7d}
  - {topic: highway/+/control, log: control, durability: SAFE, retention: 90d}
