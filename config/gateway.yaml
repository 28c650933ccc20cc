# yaml-language-server: $schema=highway.schema.json
#
# Configuration for a field gateway: little memory, few writes to an SD card, and a bridge to a central broker.
# docs/gateways.md explains it step by step. Check a change with `highway config check FILE`.

data_dir: /var/lib/highway

# Devices in the plant connect here. To open it to the network, set `bind: 0.0.0.0` and add `auth: {password_file: passwd}`.
listeners:
  plant:
    bind: 127.0.0.1
    port: 1883
    max_inflight: 20 # for small devices; programs that acknowledge in batches need another listener

# The central broker. While it can't be reached, messages wait on the disk.
bridges:
  central:
    addresses: [central.example:8883]
    tls: {} # certificates from an authority that the system trusts; or {cafile: ca.pem}
    # client_id: site7 # the centre's rules can then name the topic of its state
    # username: site7
    # password: {file: site7.password}
    topics:
      # - {from: "plant/door/#", to: "site7/%t", send: immediately} # doesn't wait for send_interval
      # - {from: "plant/solar/#", to: "site7/%t", send: latest} # only each topic's last value of an interval
      - {from: "plant/#", to: "site7/%t"} # plant/press/temperature becomes site7/plant/press/temperature
      - 'commands/# in 1 "" site7/' # site7/commands/press becomes commands/press here
      - {from: "$highway/receipts/#", to: "site7/%t"} # the outcome of each command in a mailbox
      # - {from: "$highway/alarms/$SYS/health", to: "site7/%t"} # a full disk or a loss raises an alarm at the centre
    # rate_limit: 64KiB/s # leave bandwidth for others on a slow link
    # On a metered link, collect the readings and send them together. Read docs/metered-links.md first.
    # send_interval: 5m
    # keepalive: 10m

topics:
  # A message with `send: immediately` takes the waiting messages of its log along, so give it another log.
  # - {topic: "plant/door/#", log: doors, retention: 30d}
  # Fast values with `send: latest` split the other readings of their log into small bundles, which compress badly.
  # - {topic: "plant/solar/#", log: solar, sync_interval: 10s, retention: 30d, segment_bytes: 8MiB}
  - topic: plant/#
    log: plant
    # After a power cut, readings of the last 10 seconds may be missing. `durability: SAFE` loses none, but each message costs a
    # write to the SD card.
    durability: BALANCED
    sync_interval: 10s
    retention: 30d
    segment_bytes: 8MiB
  # A command on commands/mailbox/sign/... waits for the client id `sign`, even if that device sleeps with a clean session.
  - {topic: "commands/mailbox/#", log: mailboxes, durability: SAFE, retention: 30d, expires_after: 30d, mailbox: "commands/mailbox/%c/#"}
  # Other commands go to every subscriber, and wait for persistent sessions.
  - {topic: "commands/#", log: commands, durability: SAFE, retention: 30d, min_qos: 1}
  # This entry turns on the receipts of the mailboxes, and keeps them while the link is down.
  - {topic: "$highway/receipts/#", log: receipts, durability: SAFE, retention: 30d}

storage:
  # The most that all logs take. Beyond it, the oldest messages are deleted, and the bridge reports how many it could not
  # send. With `unlimited` here and as `retention`, nothing is deleted: when the disk is full, the broker refuses new messages.
  max_bytes: 2GiB
  reserve_bytes: 16MiB
  journal_file_bytes: 8MiB
  checkpoint_interval: 1m
  checkpoint_bytes: 8MiB
  cache_bytes: 4MiB
  max_backlog_bytes: 2MiB
  scrub_rate: 256KiB/s

memory_budget: 8MiB
limits:
  max_connections: 1000
  max_inflight: 100
