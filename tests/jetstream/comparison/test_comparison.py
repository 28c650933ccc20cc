"""A cluster gives a single broker's exports, query results, fetches and gap notices, even after a restore and a move."""

import pytest

from tests.harness.depth import seeds
from tests.jetstream.comparison.comparison import Comparison
from tests.jetstream.comparison.history import History


def live(history, comparison):
    """Take some random steps, or none for a quiet period. Then compare the sites."""
    weights = {
        history.publish: 6,
        history.trim: 4,
        history.reload: 2,
        history.expire: 1,
        comparison.wake_session: 2,
        comparison.export_new_messages: 2,
    }
    for step in history.rng.choices([*weights], [*weights.values()], k=history.rng.choice([0, 2, 4, 6])):
        step()
    comparison.compare()


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(6))
def test_a_cluster_answers_like_a_single_broker(tmp_path, seed):
    def read_beyond_the_backup():
        history.publish()
        comparison.export_new_messages()

    with History(tmp_path, seed) as history:
        history.begin()
        comparison = Comparison(history)
        live(history, comparison)
        history.restore(read_beyond_the_backup)
        live(history, comparison)
        for _ in range(1 if history.has_past else 2):  # a site with a past has moved to the cluster already
            history.move()
            live(history, comparison)
        comparison.wake_session()
    assert not comparison.differences, comparison.report()
