"""A sensor that publishes a reading every second, and waits until the broker has acknowledged it.

To log in, set the environment variables MQTT_USERNAME and MQTT_PASSWORD.
"""

import json
import os
import queue
import random
import signal
import sys
import time

import paho.mqtt.client as mqtt

if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:  # a background job keeps ignoring Ctrl-C
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C prints no traceback
host, port, count = [*sys.argv[1:], *["127.0.0.1", "1883", "10"][len(sys.argv) - 1 :]]
answers = queue.Queue()  # paho calls back on its own thread, which can't exit the program


def wait_for(expected):
    what = None
    while what != expected:
        what, reason = answers.get()
        if what == "end":  # paho reconnects, and sends the reading again
            print(f"the connection was lost ({reason}): trying again", file=sys.stderr)
        elif reason.is_failure:
            sys.exit(f"the broker refused the {what}: {reason}")


# Only MQTT 5 reports that a reading was refused.
client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id="sensor-A1", protocol=mqtt.MQTTv5)
client.on_connect = lambda _client, _userdata, _flags, reason, _properties: answers.put(("connection", reason))
client.on_publish = lambda _client, _userdata, _mid, reason, _properties: answers.put(("reading", reason))
client.on_disconnect = lambda _client, _userdata, _flags, reason, _properties: answers.put(("end", reason))
client.username_pw_set(os.getenv("MQTT_USERNAME"), os.getenv("MQTT_PASSWORD"))
try:
    client.connect(host, int(port))
except OSError as error:
    sys.exit(f"no broker at {host}:{port}: {error}")
client.loop_start()
wait_for("connection")
for number in range(int(count)):
    reading = {"number": number, "speed_kmh": round(random.gauss(82, 5), 1), "time": time.time()}
    client.publish("highway/A1/telemetry", json.dumps(reading), qos=1)
    wait_for("reading")
    time.sleep(1 if number + 1 < int(count) else 0)
client.disconnect()
client.loop_stop()
