# yaml-language-server: $schema=topics.schema.json
#
# Topic entries: which messages are kept in which log, how safely, and for how long.
#
# The first entry whose `topic` matches a message decides. Messages that match no entry go to the built-in log `other`.
# Without a configuration file, Highway uses the entries below.
#
# These are the keys that most entries need. ../docs/configuration.md#topics has all of them, with their rules.
#
#   topic            MQTT topic filter. Put it in quotes if it begins with # or +.
#   log              name of the log. The data is kept under this name, so you can change the filter later.
#   durability       when a message is acknowledged: FAST (in memory), BALANCED (written) or SAFE (synced).
#   retention        messages older than this are deleted: 36h, 7d, or unlimited. Without this key, the log keeps 7d,
#                    and longer while a session, group, bridge or sink waits for a message.
#   retention_bytes  the oldest messages of a log larger than this are deleted: 10GiB, or unlimited (the default).
#   min_qos          with 1, QoS 0 messages reach persistent sessions with QoS 1, so a broken link loses none.
#   expires_after    a command older than this is no longer delivered, but stays in the log: 10m.
#   fields           the values in the payloads, and their alarms: {speed: {unit: km/h, alarm: {above: 130}}}.
#   silent_after     a topic without a message for this long raises an alarm: 15m.

# Sensor readings: high volume, and a power cut may lose the last second.
- topic: highway/+/telemetry
  log: telemetry
  durability: BALANCED
  retention: 7d
  retention_bytes: 10GiB

# Commands: few, and none may be lost after it was acknowledged.
- topic: highway/+/control
  log: control
  durability: SAFE
  retention: 90d
