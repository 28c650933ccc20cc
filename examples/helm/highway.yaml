# A configuration to copy and edit, for `--set-file config=highway.yaml`. Every key of docs/configuration.md can be set here.
data_dir: /var/lib/highway # the pod's disk
# Every pod of the cluster may connect without a password. To change that, put a password file into the Secret, and replace this
# line with `auth: {password_file: /etc/highway-secrets/passwd}`.
insecure: true
listeners:
  mqtt: {bind: 0.0.0.0, port: 1883}
# The first start creates the token. The probes of Kubernetes need this port.
http: {bind: 0.0.0.0, port: 8080, token: {file: /var/lib/highway/http-token}}
topics:
  - {topic: highway/+/telemetry, log: telemetry, durability: BALANCED, retention: 7d}
  - {topic: highway/+/control, log: control, durability: SAFE, retention: 90d}
