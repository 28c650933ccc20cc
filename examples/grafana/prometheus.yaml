# Prometheus scrapes Highway, and evaluates the alert rules. Keep the job that you need, and replace its addresses.
# Replace READ_TOKEN with the broker's `http.read_token`, or `credentials` with `credentials_file: PATH`. Then run:
#   promtool check config prometheus.yaml
#   prometheus --config.file=prometheus.yaml
global:
  scrape_interval: 15s
  evaluation_interval: 1m

rule_files: [alerts.yaml]

# Prometheus only lists the alerts. To be notified, name your Alertmanager:
# alerting:
#   alertmanagers: [{static_configs: [{targets: ["127.0.0.1:9093"]}]}]

# The rules and the dashboard need one job for each broker or cluster, with "highway" in its name.
scrape_configs:
  - job_name: highway
    authorization: {credentials: READ_TOKEN} # only a broker without a token, logins and rules needs none
    # If the broker has `http.tls`, add these lines. The certificate must name the target's host or address.
    # scheme: https
    # tls_config: {ca_file: server.pem}
    static_configs:
      - targets: ["127.0.0.1:8080"]

  # Each node has its own metrics, so list all nodes, and not their load balancer.
  - job_name: highway-cluster
    authorization: {credentials: READ_TOKEN}
    static_configs:
      - targets: ["10.0.0.11:8080", "10.0.0.12:8080", "10.0.0.13:8080", "10.0.0.14:8080"]
