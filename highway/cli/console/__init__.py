"""What all commands share at the terminal: arguments, help, output and exit codes."""
