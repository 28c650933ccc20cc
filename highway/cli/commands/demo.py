"""`highway demo`: a temporary broker with a simulated site."""

import time
from contextlib import closing

import click

from highway.cli.console.own_command import own_command
from highway.cli.console.terminal import say, say_lines
from highway.cli.demo.fleet import COMMAND_TOPIC, Fleet
from highway.cli.demo.sensors import SLEEPER
from highway.cli.demo.site import Address, demo_broker
from highway.cli.installation.interruptions import noting_stop_signals
from highway.config.files.units import format_address, is_loopback, parse_address
from highway.embedding import Broker

_STEP_S = 1.0
_STEPS_PER_REMINDER = 60  # by then, the dashboard's address has scrolled off a small terminal


def _local_address(_context: click.Context, _option: click.Parameter, text: str | None) -> Address | None:
    if text is None:
        return None
    try:
        host, port = parse_address(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if not is_loopback(host):
        why = f"{host} is open to the network, and the demo has no passwords"
        raise click.BadParameter(f"{why}; use 127.0.0.1, and an SSH tunnel from another machine")
    return host, port


@click.command()
@click.option("--listen", metavar="HOST:PORT", callback=_local_address, help="MQTT listener, on a loopback address.")
@click.option("--http", metavar="HOST:PORT", callback=_local_address, help="The dashboard, on a loopback address.")
def demo(listen: Address | None, http: Address | None) -> None:
    """Run a temporary broker with simulated sensors, until Ctrl-C.

    The dashboard shows a week of readings, live readings and alarms. Two devices sleep, and the terminal shows how they
    get their commands: from a session, and from a mailbox with receipts.

    The broker has no passwords. By default, it listens on 127.0.0.1, on ports 1883 and 8080 or, if those are taken, on
    free ports. It ignores your configuration and data. Its own files are in a temporary folder, which it deletes when
    it stops.
    """
    start_s = int(time.time())
    with noting_stop_signals() as stop_signals:
        say("Starting the demo. All of its sensors, readings and alarms are simulated.")
        with (
            demo_broker(start_s, listen, http) as broker,
            closing(Fleet(broker.port, start_s, _report, host=broker.host)) as fleet,
        ):
            fleet.start()
            say_lines(_invitation(broker))
            say("The demo is ready. Ctrl-C stops it, and deletes its files.")
            steps = 0
            while not stop_signals:
                fleet.step()
                time.sleep(_STEP_S)
                steps += 1
                if steps % _STEPS_PER_REMINDER == 0:
                    say_lines(_invitation(broker))
        say_lines("\nThe demo has stopped, and its files are deleted.")


def _invitation(broker: Broker) -> str:
    host = () if broker.host == "127.0.0.1" else ("-h", broker.host)
    address = *host, "-p", str(broker.port)
    return f"""
  Dashboard  {broker.http_url}/#/sensors
  MQTT       {format_address(broker.host, broker.port)}
  Files      {broker.data_dir.parent}

In another terminal, send a command to the simulated sensor {SLEEPER.name}, even while it is offline:
  {own_command("pub", *address, "-t", COMMAND_TOPIC, "-m", "water the plants")}
Or replay a freezer's last two hours, followed by its live readings:
  {own_command("sub", *address, "-t", "freezer/kitchen", "--from", "2h")}
"""


def _report(event: str) -> None:
    say(f"{time.strftime('%H:%M:%S')}  {event}")
