"""The text of a configuration: YAML, files with secrets, variables, and the spelling of values."""
