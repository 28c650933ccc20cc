# yaml-language-server: $schema=topics.schema.json
#
# Topic entries: which messages are kept in which log, how safely, and for how long.
#
# The first entry whose `topic` matches a message decides. `highway config check` warns of entries that never decide, because
# a wider one comes first. Messages that match no entry go to the built-in log `other`. It keeps them for 1 day and
# up to 256 MiB, unless `defaults:` in highway.yaml has higher limits.
# Without a configuration file, Highway uses the entries below.
#
# Keys of an entry. The defaults can be changed with `defaults:` in highway.yaml.
#
#   topic               MQTT topic filter, with + and #. In quotes when it begins with # or +: YAML takes # for a
#                       comment.
#   log                 name of the log: a-z, 0-9, - and _. Its data is kept under this name, so that the filter can be
#                       widened later. Default: made from the filter, highway/+/telemetry -> highway-telemetry.
#   durability          when a message is acknowledged: in memory (FAST), written to the journal (BALANCED) or synced
#                       (SAFE). docs/topics-and-durability.md says what a crash can take.       Default: BALANCED
#   delay               subscribers see a message this long after it was stored: 30s.           Default: 0s
#   retention           messages older than this are deleted: 7d, 36h, or unlimited.            Default: 7d
#   retention_bytes     the oldest messages of a log larger than this are deleted: 10GiB.       Default: unlimited
#   segment_bytes       size of a segment file. Retention deletes whole segments, so a small    Default: 64MiB
#                       retention_bytes wants small segments.
#   flush_interval      FAST: how long a message may exist in memory only.                      Default: 100ms
#   flush_bytes         a buffer this large is written to a segment.                            Default: 1MiB
#   sync_interval       FAST and BALANCED: how long a message may wait for the disk.            Default: 1s
#   sync_bytes          FAST and BALANCED: this many unsynced bytes are synced at once.         Default: 8MiB
#   compression         zstd or none.                                                           Default: zstd
#   compression_level   1 to 22; above 1 it costs more than it saves on sensor readings.        Default: 1
#   verify              SAFE: how a sync is read back before it is acknowledged: cache (through Default: cache
#                       the page cache: finds faults of memory and encoding, not of the
#                       medium), direct (past it), off.
#   on_corruption       a damaged range is reported to subscribers as a gap, or the log refuses Default: gap
#                       to open: gap, refuse.
#   cleanup             delete: messages go by age and size. compact: of each topic the newest  Default: delete
#                       message stays, for ever unless the entry itself has a retention, and
#                       older ones go in time; one without payload goes too, after a day.
#   per_topic           true: each topic that matches has a log of its own, <log>/<topic>, with Default: false
#                       offsets of its own. It begins with the first message there.
#   max_logs            so many topics of a per_topic entry have one. Messages of further      Default: 10000
#                       topics go to the next entry that matches, which may have the same
#                       filter, or to `other`. A log without messages is removed.
#
# Keys that `defaults:` doesn't have:
#
#   fields              the values in the payloads: {speed: {path: speed_kmh, type: float, unit: km/h}}. Charts,
#                       exports, queries and sinks use this and the next four keys. A field may have an alarm:
#                       {temp: {alarm: {above: -15, for: 10m}}}, also with `below` or `equals`.
#   time_field          field of the payload with the time of the reading: ts.                  Default: when stored
#   time_format         s, ms, us, ns, iso8601, or a pattern such as "%d.%m.%Y %H:%M:%S".       Default: all but a pattern
#   time_zone           of a time that names none: Europe/Berlin.                               Default: UTC
#   readings            for several readings in a message: the field with their list, . or senml.
#   silent_after        a topic without a message for this long needs attention, and raises     Default: unlimited
#                       an alarm on $highway/alarms/<topic>: 15m.

# Sensor readings: many, and a power cut may take those of the last second.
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
