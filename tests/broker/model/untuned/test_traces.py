"""Runs of an untuned site that too few seeds have."""

from tests.broker.model.trace import repeat
from tests.broker.model.untuned.site import UntunedSite


def test_a_worker_that_is_online_when_its_group_is_named_loses_no_job_in_a_crash():
    repeat(
        {},
        ("all_jobs_are_done", "pod"),
        ("publish", ["jobs/resize"], 2),
        ("name_group", "reload"),
        ("publish", ["jobs/mail", "jobs/mail", "jobs/resize"], 0, 5),
        ("worker_crashes", "pod"),
        ("all_jobs_are_done", "clerk"),
        kind=UntunedSite,
    )
