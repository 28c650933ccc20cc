"""Cause health problems, and collect the notifications about them."""

import json
import os
import socket
from collections import defaultdict

from highway.server.health.problems import HealthProblems
from highway.server.health.watch import LOOK_S
from tests.sinks.conftest import secret_file


class Phone(list):
    name, remind_ms = "phone", None

    def tell(self, sentence, *, urgent, on_sent=None):
        self.append(sentence.removeprefix("here: ") + "!" * urgent)


class Looks:
    def __init__(self):
        self.problems, self.now = HealthProblems(), 0.0
        self.phones = defaultdict(Phone, first=Phone())

    def during(self, seconds, *found):
        """Return what the first phone gets."""
        before = len(self.phones["first"])
        for _ in range(round(seconds / LOOK_S)):
            self.problems.update(found, self.phones, self.now, "here")
            self.now += LOOK_S
        return self.phones["first"][before:]


def notify(folder, web, *paths, topics=("$highway/alarms/#",), **settings):
    urls = secret_file(folder / paths[0], "\n".join(f"json://{web.address}/{path}" for path in paths))
    return {"topics": list(topics), "backoff": "100ms", "notify": {"urls": urls, "pause": "100ms", **settings}}


def told(web, path):
    texts = [json.loads(one.body)["message"].replace("\u200b", "") for one in web.taken if one.path == f"/{path}"]
    return [line.removeprefix(f"{socket.gethostname()}: ") for text in texts for line in text.splitlines()]


def failing_with(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail
