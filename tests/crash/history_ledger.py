"""The part of a crash campaign with `history`: each acknowledged reading outlives its message, and is there once."""

from collections import Counter

from tests.history.stored_readings import stored_contents

ENTRY = {"topic": "history/#", "log": "history", "durability": "SAFE", "retention": "1s", "history": "1d"}


class HistoryLedger:
    """Takes the place of `LogCheckers` for a `Publisher`."""

    def __init__(self):
        self._sent = []
        self._acked = set()
        self.in_blocks = 0
        self.faults = []

    def add_sent(self, _topic, payload):
        self._sent.append(payload.decode())
        return len(self._sent) - 1

    def add_acked(self, _topic, number):
        self._acked.add(self._sent[number])

    def check(self, directory):
        """Compare with a data directory whose broker has crashed."""
        in_blocks, in_messages = stored_contents(directory, ENTRY["log"])
        found = Counter([*in_blocks, *in_messages])
        self.in_blocks = len(in_blocks)
        wrong = {
            "lost": self._acked - found.keys(),
            "never sent": found.keys() - self._sent,
            "there twice": {reading for reading, count in found.items() if count > 1},
        }
        self.faults += [
            f"history: {len(some)} readings {what}, such as {min(some)}" for what, some in wrong.items() if some
        ]
