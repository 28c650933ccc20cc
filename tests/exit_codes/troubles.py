"""The troubles. Each function starts the program, and causes its trouble."""

import os
import signal

from tests.exit_codes.ledgers import BYTES_UNTIL_LAST
from tests.exit_codes.relay import CONNACK, PINGRESP, TO_PROGRAM
from tests.harness.timing import Stopwatch

# The broker disconnects after 4.5 s. A program that looks at its clock once a second pings at least 0.5 s earlier.
KEEP_ALIVE_S = 3
_STARVED_S = 0.25  # of waiting for a CPU


def nothing(stage):
    copy = stage.start()
    stage.finish()
    stage.expect(copy.has_succeeded, "nothing stands in its way, but it has failed")


def refusal(stage, what):
    """Refuse until the program has ended or complained. A program that tries again can then do its job."""
    stage.server.refuse(what)
    stage.is_refusing = True
    copy = stage.start()
    stage.release()
    stage.wait_for_word(copy)
    if not stage.program.retries:
        stage.wait(lambda: copy.code is not None, "doesn't end")
    stage.expect(copy.code != 0, "it is refused, but it has succeeded")
    stage.server.admit()


def restart(stage):
    stage.start_and_hold()
    _end_server(stage, stage.server.stop)
    stage.server.start()
    stage.relay.listen()


def kill(stage):
    """The server stays away until the program has ended or complained."""
    copy = stage.start_and_hold()
    since = len(copy.said())
    _end_server(stage, stage.server.kill)
    stage.release()
    stage.wait_for_word(copy, since=since)
    stage.server.start()
    stage.relay.listen()


def _end_server(stage, end):
    stage.relay.stop_listening()
    end()
    stage.wait(lambda: not stage.relay.open_connections(), "is still connected")
    stage.relay.lose_held()


def idle_time(stage):
    """Hold the program until it has sent a ping, or the broker has given it up."""
    stopwatch = Stopwatch(os.getpid(), stage.broker.process.pid)
    copy = stage.start_and_hold()
    own_stopwatch = Stopwatch(copy.process.pid)
    stage.wait(lambda: stage.relay.seen[TO_PROGRAM, PINGRESP] or not stage.relay.open_connections(), "sends no ping")
    if stage.relay.seen[TO_PROGRAM, PINGRESP]:
        return
    # On a busy machine, a correct program can be too late. It must then still say why it fails.
    stage.is_excused |= stopwatch.waited_s() + own_stopwatch.waited_s() > _STARVED_S
    stage.faults.append("it has sent no ping within the broker's keep alive")


def full_output(stage, *, is_unbuffered):
    stage.start(free_bytes=stage.ledger.free_bytes, is_unbuffered=is_unbuffered)
    _expect_failure(stage)


def full_disk(stage):
    stage.start(file_bytes=BYTES_UNTIL_LAST)
    _expect_failure(stage)


def _expect_failure(stage):
    stage.finish()
    stage.expect(not stage.copies[0].has_succeeded, "its output doesn't fit, but it has succeeded")


def closed_output(stage, *, is_unbuffered):
    stage.start(is_closed=True, is_unbuffered=is_unbuffered)


def linked_output(stage):
    """Make the file of -o a private link with the meaning of /dev/stdout."""
    link = stage.work / stage.ledger.name
    link.symlink_to("/dev/fd/1")
    stage.start()
    stage.finish()
    stage.expect(link.is_symlink(), "it has replaced the link, so standard output has got nothing")


def ctrl_c(stage):
    copy = stage.start_and_hold()
    copy.is_interrupted = True
    copy.process.send_signal(signal.SIGINT)


def ctrl_c_in_background(stage):
    """A script's background jobs ignore SIGINT, so that a Ctrl-C ends only the program in the foreground."""
    copy = stage.start_and_hold(sigint=signal.SIG_IGN)
    copy.process.send_signal(signal.SIGINT)
    stage.finish()
    stage.expect(copy.has_succeeded, "a Ctrl-C for another program has ended it")


def second_copy(stage):
    """Start a second copy while the first one is held. It may have to wait for the first one's messages or lock."""
    stage.start_and_hold()
    logins = stage.relay.seen[TO_PROGRAM, CONNACK]
    second = stage.start()

    def is_under_way():
        has_logged_in = stage.relay.seen[TO_PROGRAM, CONNACK] > logins
        return second.code is not None or has_logged_in or "waiting for another import" in second.said()

    stage.wait(is_under_way, "waits for its first copy")
    stage.ledger.add_work(stage)
