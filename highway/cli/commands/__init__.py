"""The commands, with one module for each command or group. `highway serve` is in `highway.cli.serve`."""
