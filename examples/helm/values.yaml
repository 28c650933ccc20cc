# The image that you built with examples/docker/Dockerfile and pushed to your registry.
image: {repository: highway, tag: latest, pullPolicy: IfNotPresent}
imagePullSecrets: []

# More than one needs NATS servers with logins and TLS: set `config.storage` as docs/cluster.md describes. Put its `ca.pem`, `node.pem`
# and `node.key` into the Secret, and name them as in `cafile: /etc/highway-secrets/ca.pem`. Let only these pods reach the servers'
# monitors. Put `http-token` into the Secret too, and name it in `config.http.token.file`, so that all nodes accept the same token.
# 0 stops all nodes, which an upgrade to another format needs first: see docs/upgrading.md.
nodes: 1

# Consent to an edit that deletes stored messages, or skips the backlog of a removed bridge, sink or group. Turn it off again afterwards.
# On NATS servers, new `config.topics` take effect when the last pod has restarted, and all that keep messages for a shorter time or
# less safely need this.
allowTrim: false

# Disk of the logs. Without a class, the cluster's default is used. `helm upgrade` can't change them: to enlarge the disk, change
# the size of the claim `data-RELEASE-0` with kubectl.
storage: {size: 10Gi, storageClassName: null}

# LoadBalancer or NodePort lets devices outside the cluster connect to the listeners. The HTTP port stays inside, at RELEASE-http.
# With several nodes, a client returns to its last one for a day, if it keeps its address. Each machine of Kubernetes remembers that
# by itself, so let a load balancer choose the machine by the client's address too.
service: {type: ClusterIP}

resources:
  requests: {cpu: 250m, memory: 256Mi}

# A Secret whose files are in /etc/highway-secrets, such as `passwd` and the key of a certificate.
secretName: null

# The broker's configuration. Prefer to give it as text, with `--set-file config=highway.yaml` or `config: |`. Text reaches the broker
# unchanged, and replaces all the keys below. Keys that you set as values are merged with these, but Helm reads an unquoted on, off,
# yes, no, y or n as a boolean, so write `equals: "ON"`.
config:
  data_dir: /var/lib/highway
  # Every pod of the cluster may connect without a password. To change that, put a password file into the Secret, set this to
  # false, and add `auth: {anonymous: false, password_file: /etc/highway-secrets/passwd}`.
  insecure: true
  listeners:
    mqtt: {bind: 0.0.0.0, port: 1883}
  # The first start creates the token.
  http: {bind: 0.0.0.0, port: 8080, token: {file: /var/lib/highway/http-token}}
  topics:
    - {topic: highway/+/telemetry, log: telemetry, durability: BALANCED, retention: 7d}
    - {topic: highway/+/control, log: control, durability: SAFE, retention: 90d}
