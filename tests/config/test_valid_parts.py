"""An invalid value hides no error of an independent section, and causes no error in a dependent one."""

import pytest

from highway.errors import ConfigError

# Each item is (the key that the error names, the top-level key, a line below that key).
BAD_VALUES = [
    ("limits.max_inflight", "limits:", "  max_inflight: many"),
    ("limits.max_inflihgt", "limits:", "  max_inflihgt: 5"),
    ("loging", "loging:", "  level: info"),
    ("defaults.retention", "defaults:", "  retention: 7"),
    ("listeners.lan.port", "listeners:", "  lan: {port: 70000}"),
    ("groups.jobs.topic[0]", "groups:", "  jobs: {topic: 'a/#/b'}"),
    ("topics[1].retention", "topics:", "  - {topic: x, retention: 7}"),
    ("topics[1].fields.t.alarm.for", "topics:", "  - {topic: x, fields: {t: {alarm: {above: 1, for: 7}}}}"),
    ("bridges.other.backoff", "bridges:", "  other: {addresses: ['localhost:1'], topics: [x], backoff: 7}"),
    ("sinks.other.timeout", "sinks:", "  other: {topics: [x], http: {url: 'http://localhost'}, timeout: 7}"),
]
CONFLICTS = [
    ("sinks.db", "sinks:", "  db: {topics: [a]}"),
    ("bridges.up.tls.cafile", "bridges:", "  up: {addresses: ['localhost:1'], topics: [a], tls: {cafile: absent.pem}}"),
    ("topics[0].time_zone", "topics:", "  - {topic: a, time_zone: UTC}"),
    ("auth.acl[0].claims", "auth:", "  {anonymous: true, acl: [{allow: publish, topic: a, claims: {role: x}}]}"),
    ("storage.servers", "storage:", "  engine: jetstream"),
]
NEEDS_ENTRIES = """
sinks:
  typed: {topics: [a], columns: {t: {}}, http: {url: 'http://localhost'}}
  tagged: {topics: [a], influxdb: {url: 'http://localhost', tags: [t]}}
  parts: {topics: [raw], unpack: {to: a}}
unmatched: reject
"""


@pytest.fixture
def keys_of_errors(load):
    def keys_of_errors(text):
        with pytest.raises(ConfigError) as error:
            load(text)
        return sorted(problem.split(": ")[1] for problem in error.value.problems)

    return keys_of_errors


@pytest.mark.parametrize("bad_value", BAD_VALUES, ids=lambda part: part[0])
def test_an_invalid_value_hides_no_error_of_another_section(keys_of_errors, bad_value):
    sections = {}
    for _, heading, line in [*CONFLICTS, bad_value]:
        sections.setdefault(heading, [heading]).append(line)
    text = "\n".join(line for lines in sections.values() for line in lines)
    assert keys_of_errors(text) == sorted(key for key, _, _ in [*CONFLICTS, bad_value])


def test_an_entry_after_an_invalid_one_keeps_its_number(keys_of_errors):
    text = "topics: [{topic: a, retention: 7}, {topic: b, history: 1d, per_topic: true}]"
    assert keys_of_errors(text) == ["topics[0].retention", "topics[1].history"]


def test_sinks_are_compared_with_valid_entries_despite_another_error(keys_of_errors):
    expected = [
        "limits.max_inflight",
        "sinks.parts.unpack.to",
        "sinks.tagged.influxdb.tags[0]",
        "sinks.typed.columns.t",
    ]
    assert keys_of_errors(NEEDS_ENTRIES + "limits: {max_inflight: many}") == expected


@pytest.mark.parametrize(
    ("entries", "key"),
    [
        ("topics: [{topic: a, fields: [t], retention: 7}]", "topics[0].retention"),
        ("topics: {topic: a, fields: [t]}", "topics"),
        ("topcs: [{topic: a, fields: [t]}]", "topcs"),
    ],
)
def test_sinks_are_not_compared_with_invalid_entries(load, keys_of_errors, entries, key):
    load(NEEDS_ENTRIES + "topics: [{topic: a, fields: [t]}]")
    assert keys_of_errors(NEEDS_ENTRIES + entries) == [key]


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("storage: {engine: jetstream}\nservers: ['nats://localhost']", ["servers"]),
        ("sinks: {s: {topics: [a]}}\nhttp: {url: 'http://localhost'}", ["http.url"]),
        ("sinks: {s: {topics: [a], parquet: }, directory: out}", ["sinks.directory", "sinks.s.parquet"]),
        ("topics: [{topic: a, time_zone: UTC}, {time_field: ts}]", ["topics[1].topic"]),
        (
            "sinks: {s: {topics: [a], influxdb: {url: 'http://localhost', tags: [t]}}, columns: {t: {type: text}}}",
            ["sinks.columns.t", "sinks.columns.topics"],
        ),
    ],
)
def test_a_misplaced_key_causes_no_error_in_the_section_that_lacks_it(keys_of_errors, text, keys):
    assert keys_of_errors(text) == keys
