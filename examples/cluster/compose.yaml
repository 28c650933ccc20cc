# `docker compose up --build` runs three NATS servers and two Highway nodes, on 127.0.0.1:1883 and 127.0.0.1:1884. It is a trial:
# the servers have no logins and no TLS, so never publish their ports. docs/cluster.md sets up a real cluster.
services:
  server-1:
    image: nats:2.15-alpine
    command: >-
      nats-server -c /etc/nats.conf -n server-1 -m 8222 -sd /data --cluster_name example --cluster nats://0.0.0.0:6222
      --routes nats://server-1:6222,nats://server-2:6222,nats://server-3:6222
    volumes: ["./nats.conf:/etc/nats.conf:ro", "server-1:/data"]
    restart: unless-stopped
  server-2:
    image: nats:2.15-alpine
    command: >-
      nats-server -c /etc/nats.conf -n server-2 -m 8222 -sd /data --cluster_name example --cluster nats://0.0.0.0:6222
      --routes nats://server-1:6222,nats://server-2:6222,nats://server-3:6222
    volumes: ["./nats.conf:/etc/nats.conf:ro", "server-2:/data"]
    restart: unless-stopped
  server-3:
    image: nats:2.15-alpine
    command: >-
      nats-server -c /etc/nats.conf -n server-3 -m 8222 -sd /data --cluster_name example --cluster nats://0.0.0.0:6222
      --routes nats://server-1:6222,nats://server-2:6222,nats://server-3:6222
    volumes: ["./nats.conf:/etc/nats.conf:ro", "server-3:/data"]
    restart: unless-stopped
  node-1: &node
    build: {context: ../.., dockerfile: examples/docker/Dockerfile}
    image: highway
    command: serve -c /etc/highway/highway.yaml --data-dir /var/lib/highway --listen 0.0.0.0:1883 --no-http
    environment:
      HIGHWAY__STORAGE__SERVERS: '["nats://server-1:4222", "nats://server-2:4222", "nats://server-3:4222"]'
      HIGHWAY__STORAGE__MONITORS: '["http://server-1:8222", "http://server-2:8222", "http://server-3:8222"]'
      # Clients need no password, so the port is open to this machine only.
      HIGHWAY__INSECURE: "true"
    volumes: ["./:/etc/highway:ro"] # the folder, so that a reload sees an edited highway.yaml
    restart: unless-stopped
    ports: ["127.0.0.1:1883:1883"]
  node-2:
    <<: *node
    ports: ["127.0.0.1:1884:1883"]
volumes:
  server-1:
  server-2:
  server-3:
