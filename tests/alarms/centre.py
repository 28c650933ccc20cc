"""A centre that has a board of its own alarms and those of its gateways."""

import json

from highway.alarms.board import Board
from highway.alarms.past import PastQuery, past_alarms
from highway.broker.extensions.bridge_properties import Trail
from tests.alarms.cold_store import Site

EVERYTHING = PastQuery(b"#", 0, 1 << 62, 1000)


class Centre(Site):
    """A site that also gets the alarms of gateways."""

    def kill(self, *entries):
        super().kill(*entries)
        self.board = Board(self.harness.broker, self.values.open, lambda _: False)

    def forward(self, sensor, state, since_ms=1, *, field="temp", time_ms=1, origin_ms=None):
        """Publish the alarm of a sensor such as site7/cold/1, as the bridge of its gateway does."""
        topic = sensor.replace("/", "/$highway/alarms/", 1)
        members = {"state": state, "time_ms": time_ms, "last_ms": since_ms}
        if field:
            members |= {"field": field, "since_ms": since_ms, "value": 9, "limit": 5}
        trail = Trail(1, origin_ms).encode() if origin_ms else b""
        log = self.harness.storage.logs["sites"]
        log.append([topic.encode()], [0], [trail], [json.dumps(members).encode()])
        self.harness.settle()
        self.board.gateways.expect(topic.encode())

    def open(self, topic_filter=b"#"):
        """Return the open alarms, and whether each is acknowledged."""

        async def listed():
            while await self.values.check():
                pass
            assert await self.board.gateways.follow()
            return [one async for one in self.board.open(topic_filter)]

        time_of = self.board.acknowledgements.time_of
        return {(one.sensor.decode(), one.field, one.state): bool(time_of(one)) for one in self.run(listed())}

    def past(self, **question):
        gateways = self.board.gateways
        found, is_complete = self.run(past_alarms(self.harness.broker, gateways, EVERYTHING._replace(**question)))
        return [(one.sensor.decode(), one.state, one.since_ms, until_ms) for one, until_ms in found], is_complete
