"""One run of a device, with a library's default settings: `firmware.py LIBRARY PORT NAME MODE LEDGER`.

umqtt runs in MicroPython, and MiniMQTT in CPython. The device appends each command that it runs to the file LEDGER.

    report    publishes a reading, and sleeps without reading anything
    poll      also polls until it has run a command, prints a line, and sleeps when its input ends
    listen    prints a line, and runs commands until it is killed; it never publishes
"""

import sys

library, port, name, mode, ledger = sys.argv[1:]
ran = []


def run(payload):
    ran.append(payload)
    with open(ledger, "a") as file:  # noqa: PTH123  MicroPython has no pathlib
        file.write(payload + "\n")


if library == "umqtt":
    from umqtt.simple import MQTTClient

    client = MQTTClient(name, "127.0.0.1", int(port))
    client.set_callback(lambda _topic, payload: run(payload.decode()))
    poll = client.wait_msg  # reads one packet
else:
    import socket

    from adafruit_minimqtt.adafruit_minimqtt import MQTT

    client = MQTT(broker="127.0.0.1", port=int(port), client_id=name, socket_pool=socket)
    client.on_message = lambda _client, _topic, payload: run(payload)
    poll = client.loop  # reads for a second

client.connect()
client.subscribe("broadcasts")
client.subscribe("commands/" + name + "/#")
if mode == "listen":
    sys.stdout.write("listening\n")
    while True:
        poll()
client.publish("readings/" + name, "21.5")
if mode == "poll":
    while not ran:
        poll()
    sys.stdout.write("polled\n")
    sys.stdin.read()
client.disconnect()
