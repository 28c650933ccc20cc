"""A gateway that publishes each line of a file exactly once.

After an error it publishes all lines again, so it needs no state of its own. Each message has the user properties
`producer` and `sequence` (the number of the line). The broker does not store a sequence of a producer twice. Each file
begins with line 1, so the producer names the file, too: by its name and its contents. A changed file is a new one.
"""

import sys
import time
from concurrent.futures import Future, wait
from hashlib import sha256
from pathlib import Path

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

TOPIC, GATEWAY = "highway/A1/telemetry", "gateway-7"
HEADER_BYTES = 150  # of a packet, with its topic and properties

host, port = [*sys.argv[2:], *["127.0.0.1", "1883"][len(sys.argv) - 2 :]]
path = Path(sys.argv[1])
lines = path.read_bytes().splitlines()
file_id = sha256(b"\n".join([path.name.encode(), *lines])).hexdigest()
producer = f"{GATEWAY}/{file_id}"


def numbered(sequence):
    """Return the properties of the message with this number."""
    properties = Properties(PacketTypes.PUBLISH)
    properties.UserProperty = [("producer", producer), ("sequence", str(sequence))]
    return properties


def send_everything():
    """Publish all lines in order. Raises ConnectionError if the connection is lost before all are acknowledged."""
    # If the library reconnected by itself, it would send new messages before the ones that it repeats.
    client = mqtt.Client(
        mqtt.CallbackAPIVersion.VERSION2, client_id=GATEWAY, protocol=mqtt.MQTTv5, reconnect_on_failure=False
    )
    client.max_inflight_messages_set(500)
    granted = Future()  # the properties of the CONNACK
    client.on_connect = lambda _client, _userdata, _flags, _code, properties: granted.set_result(properties)
    client.connect(host, int(port))
    client.loop_start()
    try:
        if not wait([granted], 10).done:
            raise ConnectionError("no answer to CONNECT")
        limit = getattr(granted.result(), "MaximumPacketSize", 2**28) - HEADER_BYTES
        if too_long := [number for number, line in enumerate(lines, 1) if len(line) > limit]:
            sys.exit(f"line {too_long[0]} has more than {limit} bytes: shorten it, or raise limits.max_packet")
        sent = [client.publish(TOPIC, line, qos=1, properties=numbered(n)) for n, line in enumerate(lines, 1)]
        for message in sent:
            while not message.is_published():
                if not client.is_connected():
                    raise ConnectionError("the connection was lost")
                time.sleep(0.01)
    finally:
        client.disconnect()
        client.loop_stop()


while True:
    try:
        send_everything()
        break
    except OSError as error:
        print(f"{error}: sending everything again", file=sys.stderr, flush=True)
        time.sleep(0.2)
print(f"{len(lines)} lines acknowledged")
