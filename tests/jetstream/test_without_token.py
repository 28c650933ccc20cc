"""A node with access rules and no HTTP token refuses TCP requests, but still answers the other nodes."""

from tests.harness.broker_process import free_port
from tests.harness.http import ask, request
from tests.harness.staff import ask_as, http_with_staff
from tests.jetstream.processes import wait_until_loaded

RULES = {"anonymous": True, "acl": [{"allow": ["publish", "subscribe"], "topic": "#"}]}


def test_a_locked_node_forwards_no_request_but_answers_forwarded_ones(new_node):
    locked_port, open_port = free_port(), free_port()
    locked = new_node(auth=RULES, http={"port": locked_port}).start()
    other = new_node(auth=RULES)
    other.edit(http=http_with_staff(other.directory, open_port))
    other.start()
    for node in locked, other:
        wait_until_loaded(node)
    with locked.client("near", clean=False), other.client("far", clean=False):
        for method in "GET", "DELETE":
            assert request(locked_port, "/api/v1/sessions/far", method=method).status == 403
        assert ask(locked, "sessions/far")["client"] == "far"
        assert ask_as("read_token", open_port, "GET sessions/near").json()["client"] == "near"
        assert request(locked_port, "/readyz").status == 200
