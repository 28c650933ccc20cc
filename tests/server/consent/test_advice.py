"""The advised command completes the edit, and names everything that it gives up."""

import pytest

from highway.server.consent.advice import Loss, advice

LIMIT = Loss("topics.a.retention", "")
SINK = Loss("sinks.old", "", ("old", "new"), needs_trim=False)
UNSURE = Loss("sinks.other", "", ("other", "NEW_NAME"), needs_trim=False)
NARROWER = Loss("groups.w", "", ("$share/w/#", "$share/w/a"))


@pytest.mark.parametrize(
    ("losses", "others", "text"),
    [
        ([LIMIT], [], "to accept that, run `highway reload --allow-trim`"),
        ([LIMIT, SINK], [], "to accept that, run `highway reload --rename old new --allow-trim`"),
        ([LIMIT], [SINK], "to accept that, run `highway reload --rename old new --allow-trim`"),
        (
            [UNSURE],
            [SINK],
            (
                "after a rename, run `highway reload --rename old new --rename other NEW_NAME` to keep them; "
                "to give them up, run `highway reload --rename old new --allow-trim`"
            ),
        ),
        ([NARROWER], [], "to accept that, run `highway reload --rename '$share/w/#' '$share/w/a' --allow-trim`"),
        (
            [LIMIT],
            [UNSURE],
            "to accept that, run `highway reload --allow-trim`, which also accepts the losses of sinks.other",
        ),
        (
            [SINK],
            [LIMIT],
            (
                "after a rename, run `highway reload --rename old new` to keep them; to give them up, run "
                "`highway reload --allow-trim`, which also accepts the losses of topics.a.retention"
            ),
        ),
    ],
)
def test_the_advice(losses, others, text):
    assert advice(losses, others) == text


def test_the_advice_keeps_the_renames_that_the_operator_has_given():
    assert "`highway reload --rename x y --allow-trim`" in advice([LIMIT], [], [("x", "y")])
