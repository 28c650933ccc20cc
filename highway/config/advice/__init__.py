"""Explains what is wrong in a configuration, and what to write instead.

yaml_errors        explains syntax errors
validation_errors  explains invalid values; `misplaced_keys` explains unknown keys
likely_mistakes    warns of valid values that don't do what they seem to; `rule_warnings` does so for access rules
findings           decides which findings about an access rule are errors
unread_files       finds files in conf.d that aren't read because of their names
topic_prefixes     checks each listener's `topic_prefix` against the logins, rules and topic entries
forwarded_topics   does so for sinks and bridges that take the `optional_topics`: connection events and receipts
"""
