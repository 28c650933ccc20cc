"""The steps of rows that need code. Most create what a row then removes, or write its input."""

import base64
import http.client
import json
import os
import shutil
import socket
from contextlib import closing

from highway.readings.imports import FILE_ID_BYTES, Replacement
from tests.benchmarks.growth.sites import COLD, WARM, tenth_of
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer

# One item.


def a_session(site):
    site.leave_sessions([(site.fill_in("new-{n}"), {}, site.fill_in("new/{n}"))])


def a_connection(site):
    site.client(site.fill_in("new-{n}"))


def an_unacknowledged_message(site):
    client = site.client(site.fill_in("new-{n}"), clean=False)
    client.auto_ack = False
    client.subscribe((site.fill_in("new/{n}"), 1))
    site.publish([site.fill_in("new/{n}")])
    client.message()


def a_job(site):
    site.publish(["jobs/print"])


def a_command(site):
    site.publish([site.fill_in("commands/new-{n}/set")])


def a_retained_message(site):
    site.publish([site.fill_in("new/{n}")], retain=True)


def an_alarm(site):
    site.set_alarms([site.fill_in("new-{n}")], WARM)


def a_password(site):
    site.write("password", "correct horse battery\n")


def a_claim(site):
    site.write("body", [{"name": "user-1", "claims": {"devices": ["user-1", site.fill_in("new-{n}")]}}])


def a_secret(site):
    site.write("secrets.csv", site.do("highway users generate new-{n} --stored"))
    site.do("DELETE users?name=new-{n}")


def a_sink_section(site):
    site.write("body", site.settings["sinks"]["unpacker"])


def a_record_of_an_import(site):
    record = Replacement(site.number.to_bytes(FILE_ID_BYTES, "big"), (0, 1)).encode()
    site.write("body", [["meter/imported", base64.b64encode(record).decode()]])


def a_changed_rule(site):
    site.settings["auth"]["acl"][0]["topic"] = site.fill_in("new/{n}")
    site.write("highway.yaml", site.settings)


# As many items as the site has of their kind.


def spare_sessions(site):
    (login,) = site.add_users([site.fill_in("owner-{n}")]).values()
    site.leave_sessions((f"spare-{number}", login, "spare") for number in tenth_of(site.sizes.sessions))


def spare_retained_messages(site):
    site.publish((f"spare/{number}" for number in tenth_of(site.sizes.retained)), retain=True)


def spare_commands(site):
    site.publish(f"commands/box-{number}/spare" for number in range(site.sizes.commands))


def spare_segments(site):
    def count():
        return sum(plan["segments"] for plan in json.loads(site.do("GET retention?log=bulk&before=latest")))

    while count() <= site.sizes.messages // 3000:
        site.publish(["bulk/1"], os.urandom(70_000))  # more than a segment holds


def spare_names(site):
    names = [site.fill_in(f"spare-{{n}}-{number}") for number in tenth_of(site.sizes.users)]
    site.write("names.json", names)
    site.write("names", "\n".join(names))


def new_claims(site):
    claims = {"devices": [site.fill_in("new-{n}")]}
    site.write("body", [{"name": f"user-{number}", "claims": claims} for number in tenth_of(site.sizes.users)])


def new_alarms(site):
    for payload in COLD, WARM:
        site.set_alarms(range(site.sizes.alarms), payload)


def counted_groups(site):
    """The first count of a backlog reads the log, for a second in each request. Later counts read only what is new."""
    site.wait_for("groups", lambda groups: not any(group["waiting_is_upper_bound"] for group in groups))


def a_file_of_readings(site):
    first_ms = site.now_ms - 10**9 - site.sizes.messages * 1000
    rows = (f"{first_ms + number * 1000},{number}\n" for number in tenth_of(site.sizes.messages))
    site.write("readings.csv", "time,kwh\n" + "".join(rows))


def files_of_mosquitto(site):
    site.write("acl", "".join(f"user person-{n}\ntopic readwrite site/{n}/#\n" for n in range(site.sizes.rules)))
    files = f"password_file {site.folder}/passwd\nacl_file {site.folder}/acl\n"
    site.write("mosquitto.conf", f"listener {site.port} 127.0.0.1\n{files}")


# Whole data directories.


def a_backup(site):
    if not (site.folder / "backup").exists():
        site.do("highway backup create backup")


def a_copy(site):
    """Create the folder `scratch`, with the site's files and no broker. It is deleted after each call."""
    a_backup(site)
    if not (site.folder / "restored").exists():
        site.do("highway backup restore backup restored")
    shutil.copytree(site.folder / "restored", site.folder / "scratch" / "highway-data")
    for name in "highway.yaml", "passwd":
        shutil.copy(site.folder / name, site.folder / "scratch")


def migration(site):
    """Move the copy to a new NATS server, whose CPU time doesn't count."""
    server = NatsServer(sync_interval="2m")
    try:
        topics = [entry for entry in site.settings["topics"] if "per_topic" not in entry]  # a cluster has none
        node = {"data_dir": "node", "storage": storage_of(server), "topics": topics}
        site.write("scratch/node.yaml", site.settings | node)
        return site.do("highway migrate --from scratch/highway.yaml --to scratch/node.yaml")
    finally:
        server.end()


def restart(site):
    site.broker.stop()
    site.broker.start()
    return site.do("GET sessions/app?quick=true")


def connected_devices(site):
    site.connect_devices()


def first_events(site):
    """Read the stream of events up to its first state."""
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(site.socket))
        connection.request("GET", "/api/v1/events")
        with connection.getresponse() as response:
            assert response.status == 200
            return next(line for line in response if line.startswith(b"event: state")).decode()
