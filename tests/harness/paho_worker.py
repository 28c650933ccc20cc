"""A service's worker with paho's defaults and manual acknowledgements: `python paho_worker.py PORT VERSION FILE`.

It has a clean session and a client id of its own, and appends each job to FILE before it acknowledges the job.
"""

import os
import signal
import sys
import time
from pathlib import Path

import paho.mqtt.client as mqtt

JOB_S = 0.002


def main(port, version, path):
    with Path(path).open("ab", buffering=0) as done:

        def handle(client, _data, job):
            time.sleep(JOB_S)
            done.write(job.payload + b"\n")
            client.ack(job.mid, job.qos)

        protocol = mqtt.MQTTProtocolVersion(int(version))
        client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, f"pod-{os.getpid()}", protocol=protocol, manual_ack=True)
        client.on_connect = lambda *_: client.subscribe("$share/workers/jobs/#", 1)
        client.on_message = handle
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        client.connect_async("127.0.0.1", int(port))
        client.loop_start()
        signal.sigwait([signal.SIGTERM])
        client.disconnect()
        client.loop_stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
