"""The command line, which parses arguments and prints results. `main` finds each command in `commands`."""
