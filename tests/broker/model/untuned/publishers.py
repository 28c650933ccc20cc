"""Publishers with any QoS, and a relay that passes a reading's user properties on with its commands."""

from itertools import count

from tests.broker.model.site.connection import FIRST_ERROR
from tests.broker.model.untuned import sizes

WINDOW = 200  # messages in one write
PREFIXES = {"new": ["highway-"], "plain": [""], "both": ["", "highway-"]}  # of `producer` and `sequence`


class Publishers:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._sequences = count(1)
        self.frames = 0

    def publish(self, topics, qos=1, times=1):
        connection = self._site.connect("publisher", 4)
        self._send(connection, topics * times, qos)
        connection.close("disconnect")

    def film(self, frames):
        """A camera fills the log `other`. Nobody reads its frames."""
        camera = self._site.connect("camera", 4)
        for _ in range(frames):
            self.frames += 1
            camera.send(camera.codec.publish(sizes.CAMERA, sizes.frame(self.frames)))
            self._site.settle()
        camera.close("disconnect")

    def _send(self, connection, topics, qos, **properties):
        for start in range(0, len(topics), WINDOW):
            messages = [self._records.new_message(topic, qos) for topic in topics[start : start + WINDOW]]
            self._site.tell_parts("published", messages=messages)
            connection.send(*(connection.encode(message, **properties) for message in messages))
            connection.wait_until(lambda last=messages[-1]: not qos or last.number in connection.answers)
            for message in messages if qos else ():
                assert connection.answers.get(message.number, FIRST_ERROR) < FIRST_ERROR, f"refused: {message}"

    def relay(self, topic, numbering, command_topics):
        """A sensor numbers a reading. The relay answers it with commands, which have all its user properties."""
        relay = self._site.connect("relay")
        assert relay.subscribe((topic, 1)), "refused: relay"
        pair = {"producer": "sensor", "sequence": str(next(self._sequences))}
        properties = [(prefix + name, value) for prefix in PREFIXES[numbering] for name, value in pair.items()]
        sensor = self._site.connect("sensor")
        self._send(sensor, [topic], 1, user_property=properties)
        sensor.close("disconnect")
        reading = self._records.messages[-1]
        got = [packet for packet in relay.handle() if self._records.message_in(packet) is reading]
        assert got, f"lost reading: the relay did not get {reading}"
        copied = got[0].all("user_property")
        assert numbering == "new" or pair.items() <= set(copied), f"lost properties: {reading} came with {copied}"
        self._send(relay, command_topics, 1, user_property=copied)
        relay.close("disconnect")
