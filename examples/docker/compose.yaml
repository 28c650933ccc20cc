# `docker compose up --build` serves MQTT on 127.0.0.1:1883 and the dashboard on http://127.0.0.1:8080, with the data in the
# volume `highway-data`. The dashboard asks for a token: `docker compose exec highway cat /var/lib/highway/http-token`.
# The state of the broker: `docker compose exec highway highway status --data-dir /var/lib/highway`.
services:
  highway:
    build:
      context: ../..
      dockerfile: examples/docker/Dockerfile
    image: highway
    ports:
      # Without the address, Docker would open the port to the whole network, even if the firewall blocks it.
      - "127.0.0.1:1883:1883"
      - "127.0.0.1:8080:8080"
    volumes:
      - highway-data:/var/lib/highway
      # The whole folder, because editors replace a file when they save it, and a mount of highway.yaml would keep the old one.
      # After an edit: `docker compose exec highway highway reload`.
      - ./:/etc/highway:ro
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # The broker needs less than 5 seconds, unless the disk is slow.
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  highway-data:
