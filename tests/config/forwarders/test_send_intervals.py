"""Settings that defeat `send_interval`, or lose the messages that wait for it."""

import json
import re

import pytest

from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source
from highway.errors import ConfigError
from tests.harness.broker_process import ROOT

ALL = {"from": "plant/#", "to": "site7/%t"}
LATEST = ALL | {"send": "latest"}
DOORS = {"from": "plant/door/#", "to": "site7/%t", "send": "immediately"}
ALARMS = {"from": "$highway/alarms/#", "to": "site7/%t"}
FETCHED_DOORS = 'plant/door/# in 1 "" site7/'
PLANT = {"topic": "plant/#", "log": "plant", "retention": "30d"}
COMPACTED = PLANT | {"cleanup": "compact"}
OWN_LOG = [{"topic": "plant/door/#", "log": "doors"}, PLANT]


@pytest.fixture
def load(tmp_path):
    def load(items, entries=(PLANT,), defaults=None, **keys):
        bridge = {"addresses": ["centre:1"], "topics": items, "send_interval": "5m", **keys}
        tree = {"topics": entries, "defaults": defaults or {}, "bridges": {"up": bridge}}
        (tmp_path / "c.yaml").write_text(json.dumps(tree))
        return Source(tmp_path / "c.yaml", environ={}).load()

    return load


@pytest.mark.parametrize(
    ("items", "keys", "expected"),
    [
        ([LATEST], {"send_interval": "0s"}, "such as `send_interval: 5m`"),
        ([ALL, {"direction": "in", "from": "c/#", "send": "all"}], {}, "only with `direction: out`"),
        ([ALL], {"start": "latest"}, "remove `start`"),
        ([ALL], {"live_first": True}, "remove `live_first`"),
        ([LATEST | {"max_age": "599s"}], {}, "raise it to 10m"),
        ([ALL], {"send_interval": "25h"}, "1d"),
        ([ALL], {"send_interval": 300}, "is not a duration"),
        ([ALL | {"send": "last"}], {}, "latest"),
    ],
)
def test_conflicting_keys_are_refused_with_a_remedy(load, items, keys, expected):
    with pytest.raises(ConfigError) as error:
        load(items, **keys)
    (problem,) = error.value.problems
    assert expected in problem


@pytest.mark.parametrize(
    ("items", "keys", "expected"),
    [
        ([DOORS, LATEST], {}, "share the log plant; add a topic entry for 'plant/door/#'"),
        ([DOORS, LATEST], {"entries": []}, "share the log other"),
        ([LATEST, FETCHED_DOORS], {}, "add a topic entry for 'plant/door/#'"),
        (['plant/door/# both 1 "" site7/', LATEST], {}, "add a topic entry for 'plant/door/#'"),
        ([LATEST | {"from": "plant/pv/#"}, ALL | {"send": "immediately"}], {}, "add a topic entry for 'plant/pv/#'"),
        ([ALL, DOORS], {}, "move this item above it"),
        ([LATEST, ALL | {"from": "plant/events"}], {}, "`send: all` has no effect on 'plant/events'"),
        ([LATEST | {"from": "spBv1.0/#"}], {}, "never thinned"),
        ([ALL | {"qos": 0}], {}, "use QoS 1"),
        ([ALL], {"entries": [PLANT | {"retention": "9m"}]}, "`retention: 10m` or more"),
        ([ALL], {"entries": [{"topic": "#"}], "defaults": {"retention": "9m"}}, "`retention: 10m` or more"),
        (
            [ALL],
            {"entries": [], "defaults": {"retention": "1d"}, "send_interval": "13h"},
            "the `retention` of log other",
        ),
        (
            [ALL | {"from": "$vendor/#"}],
            {"defaults": {"retention": "1d"}, "send_interval": "13h"},
            "the `retention` of log other",
        ),
        ([ALL], {"entries": [PLANT | {"expires_after": "9m"}]}, "are never collected"),
        ([LATEST], {"entries": [PLANT | {"expires_after": "9m"}]}, "could expire while they wait"),
        ([FETCHED_DOORS], {}, "has no effect on the topics that come from the other broker"),
        ([ALL], {"entries": [COMPACTED]}, "compaction of log plant can delete waiting messages on 'plant/#'"),
        ([ALL], {"defaults": {"cleanup": "compact"}}, "set `cleanup: delete`"),
        (['# both 1 "" site7/', ALARMS], {}, "two-way topics such as '#'"),
        ([ALL, '# in 1 "" site7/'], {}, "two-way topics such as 'plant/#'"),
        ([ALL | {"exclude": ["plant/debug"]}, '# in 1 "" site7/'], {}, "two-way topics"),
        (["# both 1"], {"local_state_topic": "link"}, "two-way topics such as '#'"),
        ([DOORS, ALARMS], {}, "all outgoing topics are sent immediately"),
    ],
)
def test_costly_settings_get_one_warning_with_a_remedy(load, items, keys, expected):
    (warning,) = load(items, **keys).warnings
    assert expected in warning


@pytest.mark.parametrize(
    ("items", "keys"),
    [
        ([DOORS, LATEST, ALARMS, 'commands/# in 1 "" site7/'], {"entries": OWN_LOG}),
        ([LATEST, FETCHED_DOORS], {"entries": OWN_LOG}),
        ([LATEST | {"exclude": ["plant/door/#"]}, DOORS], {"entries": OWN_LOG}),
        ([DOORS, LATEST], {"entries": [PLANT | {"per_topic": True}]}),
        ([LATEST, ALARMS], {"entries": []}),
        ([DOORS, ALL | {"max_age": "10m"}], {"entries": [PLANT | {"retention": "10m", "expires_after": "10m"}]}),
        ([DOORS | {"qos": 0, "max_age": "5s"}, ALL], {"entries": [OWN_LOG[0] | {"expires_after": "5s"}, PLANT]}),
        ([ALL | {"from": "plant/door/#", "max_age": "5s"}, FETCHED_DOORS, ALARMS | {"max_age": "1m"}, ALL], {}),
        ([ALL, ALL | {"from": "$SYS/broker/uptime", "qos": 0}], {"send_interval": "1d"}),
        ([ALL | {"qos": 0, "max_age": "1s"}, DOORS], {"send_interval": "0s", "live_first": True}),
        ([LATEST], {"entries": [COMPACTED]}),
        ([ALL], {"entries": [COMPACTED], "send_interval": "0s"}),
        ([ALL], {"entries": [PLANT | {"cleanup": "delete"}], "defaults": {"cleanup": "compact"}}),
        ([DOORS, ALL], {"entries": [OWN_LOG[0] | {"cleanup": "compact"}, PLANT]}),
        (['setpoints/# both 1 "" site7/', ALL], {}),
    ],
)
def test_correct_settings_get_no_warning(load, items, keys):
    assert load(items, **keys).warnings == ()


def test_the_stored_configuration_has_the_keys_only_if_they_are_used(load):
    assert not re.search(r"\bsend(_interval)?:", to_yaml(load([ALL | {"send": "all"}], send_interval="0s")))
    assert sorted(re.findall(r"\bsend(?:_interval)?: (\w+)", to_yaml(load([LATEST])))) == ["5m", "latest"]


def test_the_comments_of_the_shipped_gateway_work_when_switched_on(tmp_path):
    shipped = (ROOT / "config" / "gateway.yaml").read_text("utf-8")
    (tmp_path / "c.yaml").write_text(re.sub(r"# (- \{|send_interval:|keepalive:)", r"\1", shipped))
    settings = Source(tmp_path / "c.yaml", environ={}).load()
    assert settings.warnings == ()
    health, *others = settings.file.bridges["central"].rules()
    assert health.sends_health
    assert [rule.send for rule in others] == ["immediately", "latest", "all", "all", "all"]
