"""Bash scripts for an installed `highway`. They use the default ports, so they run in a network namespace of their own."""

from tests.harness.guides import README, blocks, commands_of

# Moves to a new folder, and defines the command `serve`, which starts a broker and waits until it is ready.
PREAMBLE = """
ip link set lo up
cd "$(mktemp -d)"
serve() {
    : >log
    highway serve "$@" 2>>log &
    until grep -q 'highway: ready' log; do
        kill -0 $! || { cat log >&2; exit 1; }
        sleep 1
    done
}
"""


def readme_example() -> tuple[str, list[str]]:
    """Return the README's example as a script that follows `PREAMBLE`, and the lines that it must print."""
    script, expected = [], []
    for command, output in commands_of(blocks(README, "console")[0]):
        if command.startswith("make run"):
            script.append("serve")
        elif command.startswith("kill -9"):
            script.append("kill -9 $!; wait $! || test $? = 137; serve")
        else:
            script.append(command)
            expected += output
    return "\n".join(script), expected
