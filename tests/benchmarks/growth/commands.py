"""A row for each command. It runs in the broker's folder; `Sizes` tells what the broker has."""

from tests.benchmarks.growth import steps
from tests.benchmarks.growth.row import on_all, on_one

UNTIMED = {
    "highway demo": "it runs a fixed site of its own until Ctrl-C",
    "highway bench disk": "it runs for a given time, and reads nothing of a broker",
}

_IN_COPY = "--data-dir scratch/highway-data"
_LOAD = "-p {port} -t load/{n} --publishers 1 -n 200"
_SITE = "'select topic, avg(kwh) from readings group by topic' --topic meter/+"
_ROWS = "'select * from readings' --topic meter/+"

# A command that reads the configuration or a password file concerns all of its rules and users.
# fmt: off
ROWS = [
    on_all("highway serve", "app", does=steps.restart, after=steps.connected_devices),
    on_all("highway status", "clients"),
    on_all("highway reload", "acl", before=steps.a_changed_rule),
    on_all("highway config check highway.yaml"),
    on_all("highway config diff"),
    on_all("highway config show", "site/1/secret"),
    on_one("highway config init scratch"),
    on_one("highway config schema", "listeners"),
    on_one("highway completion bash", "highway"),
    on_all("highway acl import acl", "site/1/#", before=steps.files_of_mosquitto),
    on_all("highway acl test user-1 subscribe owned/user-1/flow", "allow"),

    on_one("highway pub -p {port} -t new/{n} -m 1 -q 1"),
    on_all("highway pub -p {port} -t lines -l -q 1 < names", before=steps.spare_names),
    on_one("highway sub -p {port} -t state/1/power -C 1", "1"),
    on_all("highway sub -p {port} -t state/# -C {retained} -v", "state/1/power"),
    on_one("highway fetch -p {port} meter/busy 0", "kwh"),
    on_one("highway tail meters -n 10 -C 10", "kwh"),
    on_one("highway tail meter/1 -n 1 -C 1", "kwh"),
    on_one(f"highway bench publish {_LOAD}"),
    on_one(f"highway bench fanout {_LOAD} --subscribers 2"),
    on_all("highway bench replay -p {port} -t meter/+ -n {messages}"),

    on_all(f"highway query {_SITE}", "meter/busy"),
    on_all(f"highway query {_ROWS} --format csv", "meter/busy"),
    on_all(f"highway query {_ROWS} -o {{n}}.parquet"),
    on_one("highway query 'select count(*) as found from readings' --topic meter/1", "found"),
    on_all("highway export csv meters", "meter/busy"),
    on_all("highway export jsonl meters", "meter/busy"),
    on_all("highway export parquet meters -o {n}.parquet"),
    on_one("highway export jsonl meter/1", "kwh"),
    on_all("highway import readings readings.csv -t meter/new-{n} --apply", "imported", before=steps.a_file_of_readings),
    on_all("highway import mosquitto mosquitto.conf --to scratch", before=steps.files_of_mosquitto),

    on_all("highway devices", "cold/"),
    on_all("highway devices meter/busy", "meter/busy"),
    on_all("highway alarms list", "cold/"),
    on_one("highway alarms list cold/1 --open", "cold/1"),
    on_one("highway alarms ack cold/new-{n}", before=steps.an_alarm),
    on_one("highway alarms mute cold/1 --for 1h", after="DELETE alarms/mutes?topic=cold/1"),
    on_one("highway alarms mutes"),
    on_one("highway alarms unmute cold/1", before="POST alarms/mutes?topic=cold/1&for=1h"),

    on_all("highway sessions list", "device-1"),
    on_one("highway sessions show device-2", "fleet/2/#"),
    on_all("highway sessions show app", "app/1/v"),
    on_one("highway sessions disconnect new-{n}", before=steps.a_connection),
    on_one("highway sessions drop new-{n}", before=steps.a_session),
    on_all("highway sessions drop --user owner-{n} --apply", before=steps.spare_sessions),
    on_one("highway sessions reset new-{n} --to latest", before=steps.a_session),
    on_one("highway sessions skip new-{n}", before=steps.an_unacknowledged_message),
    on_all("highway groups list", "team-0", before=steps.counted_groups),
    on_one("highway groups show team-0", "fleet/0/#"),
    on_one("highway groups skip workers", before=steps.a_job),
    on_one("highway groups seek workers --to latest", before=steps.a_job),
    on_all("highway mailbox list", "commands/box-1/set"),
    on_one("highway mailbox withdraw commands/new-{n}/set --apply", "1 command", before=steps.a_command),
    on_all("highway retained list", "state/1/power"),
    on_all("highway retained list", "state/1/power", retained=20_000),
    on_one("highway retained rm new/{n} --apply", before=steps.a_retained_message),
    on_all("highway retained rm spare/# --apply", before=steps.spare_retained_messages),

    on_all("highway users list --stored", "user-1"),
    on_all("highway users list --file passwd", "person-1"),
    on_all("highway users add new-{n} --file passwd < password", before=steps.a_password),
    on_one("highway users generate new-{n} --stored", "new-{n}"),
    on_all("highway users generate --stored < names", "spare-{n}-0", before=steps.spare_names, after="DELETE users < names.json"),
    on_one("highway users passwd new-{n} --stored", before="POST users?name=new-{n}"),
    on_one("highway users set --stored < secrets.csv", before=steps.a_secret),
    on_one("highway users claims new-{n} --add devices=pump-1", "pump-1", before="POST users?name=new-{n}"),
    on_one("highway users rm new-{n} --stored", before="POST users?name=new-{n}"),
    on_all("highway ban list", "stolen-0"),
    on_one("highway ban client new-{n}", after="DELETE bans?kind=client&name=new-{n}"),
    on_one("highway ban user new-{n}", after="DELETE bans?kind=user&name=new-{n}"),
    on_one("highway ban address 192.0.2.1", after="DELETE bans?kind=address&name=192.0.2.1"),
    on_one("highway ban rm client new-{n}", before="POST bans?kind=client&name=new-{n}"),

    on_all("highway bridge list", "paused-uplink"),
    on_one("highway bridge show paused-uplink", "meters"),
    on_one("highway bridge pause uplink", after="POST bridges/uplink/resume"),
    on_one("highway bridge resume uplink", before="POST bridges/uplink/pause"),
    on_one("highway bridge retry uplink"),
    on_one("highway bridge seek paused-uplink --to earliest"),
    on_all("highway bridge test out/1", "uplink"),
    on_all("highway sink list", "paused-unpacker"),
    on_one("highway sink show paused-unpacker", "meters"),
    on_one("highway sink pause unpacker", after="POST bridges/unpacker/resume"),
    on_one("highway sink resume unpacker", before="POST bridges/unpacker/pause"),
    on_one("highway sink retry unpacker"),
    on_one("highway sink seek paused-unpacker --to earliest"),
    on_all("highway sink test unpacker", "unpacked/a"),

    on_all("highway log list", "meters"),
    on_all("highway log list", "meters", logs=1000),
    on_all("highway log dump meters", "meter/busy"),
    on_one("highway log dump meters --from -10", "kwh"),
    on_all("highway log gaps"),
    on_all("highway log inspect", "meters"),
    on_all("highway log verify"),
    on_all(f"highway log compact meters --apply {_IN_COPY}", before=steps.a_copy),
    on_all(f"highway log erase meter/1 --apply {_IN_COPY}", before=steps.a_copy),
    on_all(f"highway log repair --apply {_IN_COPY}", before=steps.a_copy),
    on_all("highway retention plan"),
    on_all("highway retention trim bulk --before latest --apply", before=steps.spare_segments),
    on_all("highway backup create scratch", "files"),
    on_all("highway backup rotate scratch --keep 1", "files"),
    on_all("highway backup verify backup", before=steps.a_backup),
    on_all("highway backup restore backup scratch", "files", before=steps.a_backup),
    on_all("highway migrate", "verified", does=steps.migration, before=steps.a_copy, messages=3000, sessions=100, retained=200),
]
# fmt: on
