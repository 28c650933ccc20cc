"""The table of all metrics: name, labels, kind, unit, and help text.

`/metrics` uses this table, and a test compares docs/metrics.md with it. Names use base units, and only the names of
counters end in `_total`. A topic is never a label, because there may be a million topics. Log names are used as labels,
but the logs of a topic entry with `per_topic` are reported as one sum.
"""

import re
from typing import NamedTuple

PREFIX = "highway_"
COUNTER, HISTOGRAM = "counter", "histogram"  # values of `Metric.kind`; the only other value is "gauge"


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
    Open MQTT connections (connected clients), including connections that have not sent CONNECT yet.
connects_total{result}: counter, packets
    CONNECT packets that the broker answered. `result` is `accepted` or the reason code of the refusal.
logins_waiting: gauge, connections
    Connections that wait for the broker before their login: for a TLS handshake, a connect rate, a password check, a
    plugin or another node.
logins_abandoned_total: counter, connections
    Connections that their clients closed while they waited. Devices that vanish without closing are not counted.
publish_received_total{qos, log}: counter, messages
    Incoming messages accepted into a log. Use `rate()` for the message rate. Rejected messages and duplicates are not
    counted.
publish_repeated_total: counter, messages
    Duplicate messages that the broker acknowledged but did not store again.
publish_sent_total: counter, messages
    PUBLISH packets that the broker sent to clients, including retransmissions and retained messages.
publish_dropped_total{reason}: counter, messages
    Dropped messages, by reason. `slow`: a slow subscriber missed a message that is never stored, such as a `$SYS`
    update. `too_large`: the message exceeded the subscriber's packet size limit. `expired`: the message expired before
    delivery. `member_left`: a `$share` member's session ended with a QoS 2 message unacknowledged. `unmatched`: the
    topic is reserved, or was refused by `unmatched: reject`. `denied`: the publisher lacked permission.
    `undecided`: plugins or `auth.backend` gave no answer, and the message couldn't wait for one.
refused_by_clients_total: counter, messages
    Messages that a subscriber answered with an error code in its PUBACK or PUBREC. They are not sent again.
limited_total{limit}: counter, times
    Refusals and throttling events caused by a limit. `limit` is the configuration key. The metric excludes
    `max_keep_alive`, `max_read_delay`, `session_expiry`, `will_grace` and `write_buffer`.
mailbox_commands: gauge, commands
    Commands that wait in mailboxes, including those that are sent but not yet acknowledged. Each node of a cluster
    reports all of them.
mailbox_bytes: gauge, bytes
    Size of the waiting commands, as it counts towards `max_mailbox_bytes`. Each node of a cluster reports the total.
mailbox_outcomes_total{status}: counter, commands
    Commands that have left their mailboxes, even if receipts are off. `status` is that of the receipt.
append_to_ack_seconds{durability}: histogram, seconds
    Latency from appending a message to acknowledging it. Of the messages written or synced together, only the oldest is
    measured. `FAST` messages are acknowledged immediately, and are not measured.
sync_seconds: histogram, seconds
    Duration of each journal sync (fdatasync), including read-back verification. In a cluster, the metric measures
    writes to NATS.
commit_records: histogram, records
    Messages per write to the journal (write-ahead log). Writes that contain no messages are not counted.
log_start_offset{log}: gauge, offset
    The log's first offset, which increases when old segments are deleted.
high_watermark{log}: gauge, offset
    Offset after the last message that subscribers can read. Messages still held back by `delay` are excluded.
log_bytes{log}: gauge, bytes
    Disk usage of the log's segment files, excluding the journal (write-ahead log).
log_raw_bytes{log}: gauge, bytes
    Uncompressed size of the messages in the log's segment files.
segments{log}: gauge, files
    Segment files, including the file being written.
unsynced_bytes: gauge, bytes
    Data not yet synced to disk, which a power failure would lose.
oldest_unsynced_age_seconds: gauge, seconds
    Age of the oldest unsynced message, or 0 if everything is synced.
sync_interval_seconds: gauge, seconds
    The longest `sync_interval` of all logs. Messages may stay unsynced for this long. In a cluster, the value is 0.
log_delay_seconds{log}: gauge, seconds
    The log's configured `delay`. Logs without a delay are omitted.
subscribers{state}: gauge, positions
    Subscribers that are up to date (`live`), reading a backlog (`catchup`) or disconnected (`offline`). A connected
    session or `$share` group is counted once for each log that it reads.
catchup_lag_records{log}: gauge, records
    Consumer lag (queue depth) of the log's slowest connected subscriber. All messages after the subscriber's position
    count, whatever their topic.
group_waiting_messages{group, filter}: gauge, messages
    Messages of `$share/GROUP/FILTER` that no member has (queue depth). In a cluster, take the maximum over the nodes.
group_waiting_is_upper_bound{group, filter}: gauge, 0 or 1
    1 if fewer messages may be waiting, for example because the broker is still counting them.
group_waiting_for_topic_messages{group, filter}: gauge, messages
    The waiting messages that an ordered group holds behind unacknowledged ones; 0 while no member is online.
group_unacknowledged_messages{group, filter}: gauge, messages
    Messages that the group's members have yet to acknowledge. In a cluster, take the sum.
group_oldest_age_seconds{group, filter}: gauge, seconds
    Age of the group's oldest waiting or unacknowledged message, or 0 if none is known.
group_members_online{group, filter}: gauge, clients
    The group's connected members. In a cluster, take the sum.
group_skipped_messages_total{group, filter}: counter, messages
    Messages that the group skipped, by `max_deliveries` or at an operator's request.
group_named{group, filter}: gauge, 0 or 1
    1 for a named group.
group_ordered{group, filter}: gauge, 0 or 1
    1 for an ordered group.
groups_omitted: gauge, groups
    Unnamed groups without metrics. Only the 100 oldest with a subscription of up to 256 bytes have metrics.
replayed_records_total{log}: counter, records
    Records sent to subscribers during catch-up or replay. Deliveries through shared subscriptions, HTTP and `$fetch`
    are not counted.
offset_not_found_total: counter, requests
    HTTP and `$fetch` requests for an offset that does not exist. Replays are not counted.
corrupt_records_total{log}: counter, offsets
    Damaged messages newly discovered since the broker started.
gap_records{log, reason}: gauge, offsets
    Missing offsets (gaps) in the log. Not every missing offset is a lost message. Gaps with the reason `unclean-stop`
    or `skipped` can include offsets that were never used.
state_damaged: gauge, 0 or 1
    1 if corruption prevented the broker from fully restoring sessions or retained messages at startup.
gap_notices_dropped_total: counter, gaps
    Undeliverable `$gap` (missing messages) and `$end` (end of replay) notices.
passed_over_total: counter, messages
    Stored messages permanently skipped because the subscriber lacks permission for their topics.
recovery_seconds: gauge, seconds
    Time taken to open the data directory at startup.
recovered_records: gauge, records
    Messages recovered from the journal (write-ahead log) at startup.
deleted_messages_total{log, reason}: counter, messages
    Messages deleted from disk. `reason` is `age`, `size`, `order` (manual deletion) or `compaction`. Damaged messages
    are not counted.
deleted_bytes_total{log, reason}: counter, bytes
    Disk space freed by deleting messages, excluding index files.
scrubbed_bytes_total: counter, bytes
    Data read by the background corruption check (scrub).
disk_free_bytes: gauge, bytes
    Free space available to the broker on the data directory's file system.
read_only: gauge, 0 or 1
    1 while the disk accepts no writes and the broker refuses messages.
clock_doubted: gauge, 0 or 1
    1 while the broker suspects a wrong system time. `highway status` shows the reason. In a cluster, the value is
    always 0.
nats_server_up{server}: gauge, 0 or 1
    1 if the NATS server responds at its `storage.monitors` URL and stores its replicas (clusters only). A missing
    server without a known URL is listed by name.
nats_reconnects_total: counter, times
    Reconnects to the NATS servers (clusters only).
failing_tasks: gauge, tasks
    Background tasks with a recent internal error. A task is counted until it has run without errors for at least a
    minute.
task_failures_total{task}: counter, times
    Internal errors of a background task. The metric appears after the first error. Connection failures of bridges and
    sinks are not counted.
reload_success: gauge, 0 or 1
    0 if the last configuration reload failed, otherwise 1.
certificate_expiry_timestamp_seconds{listener}: gauge, seconds
    Unix time at which a TLS listener's certificate expires. Certificates that are not valid yet are omitted.
tls_file_expiry_timestamp_seconds{key}: gauge, seconds
    Unix time of the earliest expiry among a file's certificates and CRLs. The label is the file's configuration key,
    such as bridges.central.tls.certfile.
tls_file_warning_timestamp_seconds{key}: gauge, seconds
    Unix time from which the broker warns of an expiry in the file.
plugin_decision_seconds: histogram, seconds
    Time that a plugin took to authenticate a client or authorise topic access. Cached decisions are not measured.
silent_topics{log}: gauge, topics
    Topics that have received no message for their configured `silent_after` duration.
value_alarms{log, field}: gauge, alarms
    Firing alarms, for each field that has an alarm rule.
history_lag_records{log}: gauge, records
    Messages not yet copied to the time series history. Charts already include these messages.
history_lag_seconds{log}: gauge, seconds
    Age of the oldest message not yet copied to the history. Up to one day is normal, because the broker copies messages
    in batches.
history_lost_messages_total{log}: counter, messages
    Messages that were deleted or damaged before being copied to the history. The counter survives restarts.
history_bytes{log}: gauge, bytes
    Disk space of a log's time series history.
bridge_lag_records{bridge}: gauge, records
    Records that a bridge or sink has not sent yet. Until a large backlog is counted, this includes other topics of the
    same logs.
bridge_lag_seconds{bridge}: gauge, seconds
    Age of the oldest record that a bridge or sink has not sent yet, or 0 if there is none.
bridge_expected_lag_seconds{bridge}: gauge, seconds
    How long the configuration may hold a record back: a Parquet sink's `period`, a `notify` sink's longest `pause`, or
    a bridge's `send_interval` plus the longest gap in its `schedule`. The longest `delay` of the forwarded logs is
    added.
bridge_expects_rejections{bridge}: gauge, 0 or 1
    1 for an `unpack` sink. Its dead letters are normal, such as the messages of a neighbour's radio sensors, and count
    as `lost` when retention deletes them.
bridge_messages_total{bridge, result}: counter, messages
    Messages of a bridge or sink, by result: `acknowledged`, `resent`, `received`, `expired`, `looped` (stopped by
    loop prevention), `skipped` (dead letters) or `lost` (deleted before forwarding). `unconverted` counts conversion
    failures: wrongly typed values, messages containing none of the sink's fields, and invalid `unpack` items.
    `sequence_gaps` is the number of gaps in Sparkplug sequence numbers. `thinned` counts the messages that
    `send: latest` has left out, which are no data loss.
bridge_sent_bytes_total{bridge}: counter, bytes
    Bytes that a bridge has sent, including TLS, TCP/IP headers and retransmissions. Absent without Linux 4.19 or newer.
bridge_received_bytes_total{bridge}: counter, bytes
    Bytes that a bridge has received, including TLS and TCP/IP headers. Absent without Linux 4.19 or newer.
"""

# Matches one metric in `_TABLE`: a line `name{labels}: kind, unit`, followed by the indented help text.
_ROW = re.compile(r"^(\w+)(?:{(.+)})?: (\w+), (.+)\n((?:    .+\n)+)", re.MULTILINE)

METRICS = {
    name: Metric(name, kind, unit, tuple(labels.split(", ")) if labels else (), " ".join(text.split()))
    for name, labels, kind, unit, text in _ROW.findall(_TABLE)
}
