"""The table of all metrics: name, labels, kind, unit, and a help text that also says what is not counted.

`/metrics` uses this table, and a test compares docs/metrics.md with it. Names use base units, and only the names of
counters end in `_total`. A topic is never a label, because there may be a million topics. A log is a label; the logs of
an entry with `per_topic` are added up.
"""

import re
from typing import NamedTuple

PREFIX = "highway_"
COUNTER, HISTOGRAM = "counter", "histogram"  # all others are gauges


class Metric(NamedTuple):
    """One metric family. `name` has no prefix, but includes the `_total` of a counter."""

    name: str
    kind: str
    unit: str
    labels: tuple[str, ...]
    help: str

    @property
    def full_name(self) -> str:
        """Return the name in `/metrics`, with the prefix."""
        return PREFIX + self.name


_TABLE = """
connections: gauge, connections
    Open network connections of MQTT clients, including those that have not sent CONNECT yet; not HTTP.
connects_total{result}: counter, packets
    CONNECT packets that were answered, by result: accepted, or the reason code of the refusal. Connections that
    closed before the answer are not counted.
publish_received_total{qos, log}: counter, messages
    Messages that were accepted into a log; not denied, refused or repeated messages, nor topics without a log.
publish_repeated_total: counter, messages
    Messages that were acknowledged and not stored again, because their producer had sent them before.
publish_sent_total: counter, messages
    PUBLISH packets written to clients, including resent and retained messages; not acknowledgements.
publish_dropped_total{reason}: counter, messages
    Messages that were not delivered: slow (the client was too slow, and no log has the message), too_large (for the
    client), expired (before delivery), unmatched (no entry for the topic) or denied (to the publisher). Messages
    that a slow client will still get from a log are not counted.
limited_total{limit}: counter, times
    How often a configured limit was enforced, by configuration key: for each connection, subscription or retained
    message that it refused, and for each pause of a client; not max_keep_alive, session_expiry, will_grace and
    write_buffer.
append_to_ack_seconds{durability}: histogram, seconds
    Time from append to acknowledgement: the longest one in each commit. FAST is not measured, because it is
    acknowledged at the append.
sync_seconds: histogram, seconds
    Time of one fdatasync of the journal, including reading back the synced data; not syncs of segments.
commit_records: histogram, records
    Records in one frame of the journal; not session state, nor frames without records.
log_start_offset{log}: gauge, offset
    First offset that may be readable; it increases when old segments are deleted.
high_watermark{log}: gauge, offset
    Offset after the last visible record; delayed messages are not visible yet.
log_bytes{log}: gauge, bytes
    Size of the segments on disk; not the journal, nor the newest records, which are in memory.
log_raw_bytes{log}: gauge, bytes
    Size of the records in segments before compression; not the journal.
segments{log}: gauge, files
    Segment files, including the active one; not journal files.
unsynced_bytes: gauge, bytes
    Data that a power failure would lose now: written to the journal or waiting for it, but not synced.
oldest_unsynced_age_seconds: gauge, seconds
    Age of the oldest record that a power failure would lose now; 0 if there is none.
subscribers{state}: gauge, positions
    Positions of online sessions and groups in logs, by state: live or catchup; offline is the number of
    disconnected sessions.
catchup_lag_records{log}: gauge, records
    Upper bound of the records that the online reader with the largest lag has not got yet; not disconnected sessions.
replayed_records_total{log}: counter, records
    Records sent to readers from the log; not live messages, shared subscriptions, HTTP or fetches.
offset_not_found_total: counter, requests
    Fetches of an offset that does not exist, by MQTT or HTTP; not subscriptions that start after the end.
corrupt_records_total{log}: counter, offsets
    Damaged offsets that recovery or readers found since the start; not damage found before the start.
gap_records{log, reason}: gauge, offsets
    Offsets of the log without a record, by reason; unclean-stop and skipped offsets were never used.
state_damaged: gauge, 0 or 1
    1 if the last start lost changes to sessions or retained messages because of damage; earlier starts do not
    count.
gap_notices_dropped_total: counter, gaps
    Gaps that were not reported to an MQTT 5 client, because no message had room for the notice within its Maximum
    Packet Size, or because 100 notices were waiting; not notices that were only delayed.
passed_over_total: counter, messages
    Stored messages that a subscription will never deliver, because access rules deny their topics to the client;
    not messages of a paused subscription.
recovery_seconds: gauge, seconds
    Time that the last start took to open the data directory.
recovered_records: gauge, records
    Records that the last start recovered from the journal; not those that segments already had.
retention_deleted_bytes_total{reason}: counter, bytes
    Size of the segments that retention deleted since the start, by reason: age, size, or order (of an operator); not
    compaction.
deleted_messages_total{log, reason}: counter, messages
    Messages that were deleted from the disk since the start, by reason: age, size, order (of an operator) or
    compaction; not damaged messages, nor what NATS servers delete.
deleted_bytes_total{log, reason}: counter, bytes
    Space that the deleted messages took in segments; not their index files.
scrubbed_bytes_total: counter, bytes
    Data that the scrub has read and checked since the start; not reads by clients and maintenance.
disk_free_bytes: gauge, bytes
    Free space for the broker on the file system of the data directory.
read_only: gauge, 0 or 1
    1 while the disk accepts no writes and the broker refuses messages.
nats_server_up{server}: gauge, 0 or 1
    1 if a server in storage.monitors answers; absent with the embedded engine.
nats_reconnects_total: counter, times
    How often the broker lost its connection to the NATS servers and made it again; absent with the embedded engine.
reload_success: gauge, 0 or 1
    0 if the last reload failed; 1 if it succeeded or there was none.
certificate_expiry_timestamp_seconds{listener}: gauge, seconds
    Unix time at which the certificate of a TLS listener expires; absent if the certificate is not valid yet.
plugin_decision_seconds: histogram, seconds
    Time that authentication and topic plugins took for a decision; not cached decisions.
silent_topics{log}: gauge, topics
    Topics without a message for the silent_after of their entry; only for entries that have this key.
bridge_lag_records{bridge}: gauge, records
    Records that a bridge or sink has not sent yet.
bridge_lag_seconds{bridge}: gauge, seconds
    Age of the oldest record that a bridge or sink has not sent yet; 0 if there is none.
bridge_messages_total{bridge, result}: counter, messages
    Messages of a bridge or sink, by result: acknowledged by the other side, resent, or received from it; or not
    sent because they expired, looped, were skipped after refusals, or were lost by retention. `unconverted` counts
    values that don't fit their column of a sink, and messages with none of its fields.
"""

# A line `name{labels}: kind, unit`, and the help text in the indented lines below it.
_ROW = re.compile(r"^(\w+)(?:{(.+)})?: (\w+), (.+)\n((?:    .+\n)+)", re.MULTILINE)

METRICS = {
    name: Metric(name, kind, unit, tuple(labels.split(", ")) if labels else (), " ".join(text.split()))
    for name, labels, kind, unit, text in _ROW.findall(_TABLE)
}
