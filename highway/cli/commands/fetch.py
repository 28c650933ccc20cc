"""`highway fetch`: print one stored message by its offset."""

import json

import click

from highway.cli.clients.admin_socket import check_topic_name
from highway.cli.clients.mqtt_client import CommandClient, ConnectOptions, connection_options
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.output import json_option, wants_json
from highway.cli.console.terminal import print_data, say
from highway.cli.installation.config_search import config_option
lazy from highway.exporting.rows import payload_members


@click.command()
@connection_options
@config_option()
@click.argument("topic")
@click.argument("offset", type=click.IntRange(min=0))
@click.option(
    "-W",
    "--timeout",
    metavar="SECONDS",
    default=10.0,
    type=click.FloatRange(0, min_open=True),
    help="Response timeout.",
)
@json_option
def fetch(connection: ConnectOptions, topic: str, offset: int, timeout: float) -> None:
    """Print the payload of the message at OFFSET in the log of TOPIC, byte for byte.

    Exit code 3 when there is no such message: it never existed, retention deleted it, or it has another topic. The
    error message shows the log's offset range.
    """
    check_topic_name(topic)
    with CommandClient(connection, timeout_s=timeout) as client:
        client.request(f"$fetch/{offset}/{topic}", qos=1, invalid=Exit.NOT_FOUND)
        message = next(client.messages(timeout), None)
    if message is None:
        raise CommandError(f"no answer within {timeout:g} s", Exit.TIME_OUT)
    payload = bytes(message.payload)
    if wants_json():
        delivery = {"qos": message.qos, "retain": message.retain}
        say(json.dumps({"topic": topic, "offset": offset, **payload_members(payload), **delivery}))
    else:
        print_data(payload, end=b"")
