"""Configurations as people type them: other spellings, variables, likely mistakes, secrets, and wrong files."""

import re
import shutil
import tracemalloc
from pathlib import Path

import pytest

from highway.config import Source
from highway.config.files.yaml_output import shown_tree, to_tree, to_yaml
from highway.config.sources import find_data_dir
from highway.errors import ConfigError
from highway.server.engines import location_of

SHIPPED = Path(__file__).parents[3] / "config"
ENVIRON = {"SITE": "7", "PORT": "1884", "ODD": "a: ${b}", "MY_PASSWORD": "sesame"}
BRIDGE = "bridges:\n  up:\n    addresses: ['127.0.0.1:1']\n    topics: [%s]\n"
RULE = "auth:\n  anonymous: true\n  acl:\n  - {allow: subscribe, %s}\n"


@pytest.fixture(autouse=True)
def _in_own_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/anna")


def load(text, **options):
    Path("c.yaml").write_text(text)
    return Source(Path("c.yaml"), environ=ENVIRON, **options).load()


def problems(text):
    with pytest.raises(ConfigError) as caught:
        load(text)
    return caught.value.problems


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("defaults: {durability: safe, verify: no, retention: Unlimited}", "defaults: {durability: SAFE, verify: 'off', retention: unlimited}"),
        ("insecure: Yes\nlisteners: {a: {bind: '0.0.0.0:1'}}", "insecure: true\nlisteners: {a: {bind: 0.0.0.0, port: 1}}"),
        ("http: {bind: '[::1]:80', port: 80}", "http: {bind: '::1', port: 80}"),
        ("auth: {anonymous: on, acl: [{allow: Publish, topic: no}]}", "auth: {anonymous: true, acl: [{allow: [publish], topic: 'no'}]}"),
        ("limits: {publish_rate: 10 / sec}", "limits: {publish_rate: 10/s}"),
        ("data_dir: ~/data", "data_dir: /home/anna/data"),
        ("data_dir: ${SITE} # ${UNSET}", "data_dir: '7'"),
        ("data_dir: ${UNSET:-x}/${SITE:-y}", "data_dir: x/7"),
        ("http: {port: '${PORT}'}", "http: {port: 1884}"),
        (BRIDGE % "{from: ~/a, to: 's${SITE}/%t', direction: OUT}", BRIDGE % "{from: '~/a', to: 's7/%t'}"),
    ],
)  # fmt: skip
def test_a_form_with_one_meaning_is_accepted(typed, meant):
    assert to_tree(load(typed)) == to_tree(load(meant))


@pytest.mark.parametrize("name", ["highway.yaml", "gateway.yaml"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_shipped_files_mean_the_same_when_typed_and_saved_differently(name, encoding):
    shutil.copytree(SHIPPED, "config")
    source = Source(Path("config", name), environ={})
    expected = to_tree(source.load())
    forms = {
        r": (SAFE|BALANCED)": lambda match: match[0].lower(),
        r": (\d+)d\b": r": \1 days",
        r": (\d+)([MG]iB)": r": \1.0 \2",
        r": true": ": yes",
        r": false": ": no",
        r"bind: (127.0.0.1).*\n +port: (\d+)": r"bind: \1:\2",
    }
    for path in Path("config").glob("*.yaml"):
        text = path.read_text()
        for pattern, form in forms.items():
            text = re.sub(pattern, form, text)
        path.write_text(text, encoding, newline="\r\n")
    assert to_tree(source.load()) == expected


def test_a_variable_is_expanded_once_also_through_the_last_good_copy():
    Path("7.yaml").write_text("- topic: ${ODD}/$${SITE}")
    settings = load("topics: ${SITE}.yaml")
    assert settings.file.topics[0].topic == "a: ${b}/${SITE}"
    assert to_tree(load(to_yaml(settings))) == to_tree(settings)


@pytest.mark.parametrize("name", ["~/data", "${SITE}/data", "${UNSET}"])
def test_a_folder_with_the_literal_name_is_kept_if_it_has_data(name):
    Path(name, "logs").mkdir(parents=True)
    settings = load(f"data_dir: {name}")
    assert settings.data_dir == find_data_dir(Source(Path("c.yaml"))) == Path(name)
    assert settings.warnings[0].startswith("c.yaml:1:11: data_dir: is not expanded, because")


def test_the_http_option_changes_only_the_address():
    Path("token").touch(0o600)
    Path("token").write_text("a" * 20)
    http = load("http: {bind: '127.0.0.1:1', token: {file: token}}", http="127.0.0.1:2").file.http
    assert (http.port, http.token.read()) == (2, "a" * 20)


@pytest.mark.parametrize(
    ("text", "line", "expected"),
    [
        ("data_dir: ${UNSET}/a", 1, "the environment variable UNSET is not set"),
        ("topics: ${UNSET}", 1, "the environment variable UNSET is not set"),
        ("http: {port: ${PORT}}", 1, "a value with a variable needs quotes"),
        ("http: {bind: '127.0.0.1:1', port: 2}", 1, "has the port 1, but `port`"),
        ("topics:\n- topic: a/#, b/#", 2, "give each filter an item of its own"),
        ("topics:\n- topic: a\n  durability:SAFE\n", 3, "a space is missing after the ':' of `durability:`"),
        ("topics:\n- topic: a\n  durability:SAFE\n  log: b\n", 3, "a space is missing"),
        ("topics:\n- topic:a\n  log: b\n", 2, "a space is missing"),
        ("defaults:\n  durability:SAFE\n", 2, "a space is missing"),
        ("defaults:\n  durability:SAFE\n  retention: 7d", 2, "a space is missing"),
        ("defaults: {durability:SAFE}", 1, "a space is missing"),
        ("data_dir:\xa0a\n# b\ninsecure:\xa0true", 1, "no-break space"),
        ("```yaml\ndata_dir: a\n```", 1, "Markdown"),
        ("data_dir:/a", 1, "a space is missing"),
    ],
)
def test_a_mistake_is_named_with_its_line(text, line, expected):
    (problem,) = problems(text)
    assert problem.startswith(f"c.yaml:{line}:")
    assert expected in problem


@pytest.mark.parametrize(
    ("text", "line", "expected"),
    [
        ("topics:\n- topic: plant/*", 2, "write + for one level"),
        ("topics:\n- topic: a/+/b, c/+/d", 2, "one topic filter, not several"),
        ("topics:\n- topic: a/b a/c", 2, "one topic filter, not several"),
        (RULE % "topic: secret/*", 4, "not a wildcard"),
        (RULE % "topic: a, user: '*'", 4, "a rule without `user` is for all"),
        (RULE % "topic: a, client: probe-*", 4, "not a pattern"),
        (RULE % "topic: a, client: probe-#", 4, "not a pattern"),
        (RULE % "topic: a, user: sensor-+", 4, "not a pattern"),
        (RULE % "topic: a/%U/#", 4, "write %u"),
        (RULE % "topic: 'a/{username}/#'", 4, "write %u"),
        (RULE % "topic: a/<client_id>", 4, "write %c"),
        ("topics:\n- topic: a/%c/#", 2, "write +"),
        ("topics:\n- topic: 'a/{device}/b'", 2, "write +"),
        ("data_dir: $SITE/data", 1, "write ${SITE}"),
        (RULE % "topic: a, user: 'anna, bernd'", 4, "write a rule for each user"),
        (BRIDGE % "'a/* out'", 4, "not a wildcard"),
        (BRIDGE % "{from: a/#, exclude: [a/*]}", 4, "not a wildcard"),
        ("sinks: {s: {topics: [a/*], parquet: {directory: d}}}", 1, "not a wildcard"),
    ],
)
def test_a_legal_value_that_is_probably_a_mistake_gets_a_warning(text, line, expected):
    (warning,) = [warning for warning in load(text).warnings if expected in warning]
    assert warning.startswith(f"c.yaml:{line}:")


def test_ordinary_names_get_no_warning():
    assert load("topics: [{topic: home/living room/+}, {topic: 'place/48.1,11.5'}]").warnings == ()
    rule = "{allow: publish, client: anna+test, topic: 'a/%c/caf%C3%A9/{b5e1-07}'}"
    assert load(f"auth: {{anonymous: true, acl: [{rule}]}}").warnings == ()


@pytest.mark.parametrize(
    "text",
    [
        *(
            BRIDGE % "a" + f"    password:{value}\n"
            for value in (" sesame", "sesame", " @sesame", " *sesame", " #sesame")
        ),
        "http: {token: sesame}",
        "http: {token:sesame}",
        "http:\n  token:sesame",
        "http:\n  password:sesame",
        "http: {port: '${MY_PASSWORD}'}",
        "memory_budget: ${MY_PASSWORD}",
        "bridges: [{password: sesame}]",
        "bridges: {up: {addresses: ['mqtt://anna:sesame@host:1883'], topics: [a]}}",
        "bridges: {up: {addresses: ['anna:sesame@host:1883'], topics: [a]}}",
        "storage: {servers: 'nats://sesame@host'}",
        "sinks: {s: {topics: [a], postgresql: 'postgresql://anna:a/b@sesame@host/db'}}",
        "sinks: {s: {topics: [a], influxdb: 'http://host/write?u=anna&p=sesame'}}",
        "auth: {plugins: {a.B: sesame}}",
        "auth: anna:sesame",
        "anna:sesame\nbernd:sesame\n",
    ],
)
def test_no_problem_repeats_a_secret(text):
    assert "sesame" not in "".join(problems(text))


def test_credentials_of_servers_are_used_but_not_shown():
    settings = load("storage: {engine: jetstream, servers: ['nats://anna:${MY_PASSWORD}@a:1', 'nats://sesame@b:1']}")
    assert settings.storage.servers[0] == "nats://anna:sesame@a:1"
    assert location_of(settings) == "nats://anna:(hidden)@a:1, nats://(hidden)@b:1"
    assert "sesame" not in str(shown_tree(settings))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("as_topics", [False, True])
@pytest.mark.parametrize(
    ("start", "repeated"),
    [("[", "1,"), ("[", "{},"), ('{"rows": [', '{"a": 1},'), ("", "- "), ("", "["), ("", "a: 1\n"), ("", "1;2\n"), ("a:\n", "\tb: 1\n")],
)  # fmt: skip
def test_a_large_wrong_file_is_refused_briefly_and_with_little_memory(start, repeated, as_topics):
    text = start + repeated * (4_000_000 // len(repeated))
    Path("wrong").write_text(text)
    tracemalloc.start()
    try:
        found = problems("topics: wrong" if as_topics else text)
        assert tracemalloc.get_traced_memory()[1] < 40_000_000
    finally:
        tracemalloc.stop()
    assert len(found) <= 50
    assert len("".join(found)) < 10_000


@pytest.mark.slow
def test_at_most_50_problems_are_shown():
    found = problems("".join(f"key{number}: 1\n" for number in range(80)))
    assert len(found) == 50
    assert found[-1].endswith("(there are more; only the first 50 are shown)")


@pytest.mark.slow
def test_a_large_valid_file_is_read_to_its_end():
    entries = "".join(
        f"- {{durability: safe, retention: '${{SITE}} days', topic: t/{number}}}\n" for number in range(2000)
    )
    assert len(load(f"topics:\n{entries}").logs) == 2001
