"""Doors, gateways and the passing of time at a site with alarms."""

from highway.alarms.values import gateway_progress
from highway.broker.extensions.bridge_properties import Trail
from highway.mqtt import V5, encode_publish
from tests.alarms.cold_store import MINUTE_MS

SETTLE_S = 2 * gateway_progress.SETTLE_MS // 1000
DOOR = {"type": "text", "alarm": {"equals": "open", "for": "5m"}}


def doors(alarm=(), **keys):
    field = DOOR | {"alarm": DOOR["alarm"] | dict(alarm)}
    return {"topic": "door/+", "log": "doors", "only_changes": True, "fields": {"value": field}, **keys}


def minutes_of(site):
    """Return the state of each new alarm about yesterday's readings, with its minute and that of its `since_ms`."""
    alarms = site.alarms()
    return [
        (one["state"], *((one[key] - site.yesterday_ms) // MINUTE_MS for key in ("time_ms", "since_ms")))
        for one in alarms
    ]


def after(site, seconds):
    site.harness.advance(seconds)
    return site.changes()


class Gateway:
    """The bridge of another Highway, as the centre sees it."""

    def __init__(self, site, client_id="site7"):
        self.site = site
        self.client = site.harness.connect5(client_id, user_property=[("bridge", "2"), ("bridge", "3")])

    def forward(self, topic, payload, age_s=0, mark=b""):
        properties = mark + Trail(1, self.site.now_ms() - age_s * 1000).encode()
        self.client.send(encode_publish(V5, topic.encode(), payload, qos=0, properties=properties))
