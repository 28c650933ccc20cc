"""Warnings about the key `groups`."""

import pytest

from highway.config import Source

SITE = """\
unmatched: {unmatched}
topics:
  - {{topic: jobs/+/print, log: jobs}}
groups:
  workers:
    topic: {topic}
"""


def warnings_of(folder, topic, unmatched):
    (folder / "c.yaml").write_text(SITE.format(topic=topic, unmatched=unmatched), encoding="utf-8")
    return Source(folder / "c.yaml", environ={}).load().warnings


@pytest.mark.parametrize(
    ("topic", "unmatched", "words"),
    [
        ("job/#", "reject", ":6:12: groups.workers.topic: no log stores 'job/#'"),
        ("[jobs/#, mail/#]", "reject", ":6:21: groups.workers.topic[1]: no log stores 'mail/#'"),
        ("jobs/*", "reject", "is not a wildcard"),
        ("jobs/", "store", "matches only topics that end with '/'"),
        ("jobs/a, jobs/b", "store", "is one topic filter, not several"),
        ("jobs/%u/print", "store", "is not replaced"),
        ("\u201cjobs/a\u201d", "store", "quot"),
    ],
)
def test_a_likely_mistake_in_a_filter_gets_one_warning(tmp_path, topic, unmatched, words):
    (warning,) = warnings_of(tmp_path, topic, unmatched)
    assert words in warning


@pytest.mark.parametrize(
    ("topic", "unmatched"), [("jobs/#", "reject"), ("+/a/+", "reject"), ("$own/#", "reject"), ("mail/#", "store")]
)
def test_a_filter_that_some_log_stores_gets_no_warning(tmp_path, topic, unmatched):
    assert warnings_of(tmp_path, topic, unmatched) == ()
