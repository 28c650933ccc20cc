"""`highway import mosquitto`: makes a configuration and a data directory from those of mosquitto.

conf_file       reads mosquitto.conf, and assigns each of its `lines` to the broker, a listener, a bridge or `plugins`
database        is what `binary_database` reads from mosquitto.db, and `sqlite_database` from mosquitto.sqlite3
translation     makes the configuration, with `listeners` and `bridges`; `draft` holds it and writes it as YAML
access          makes passwords and rules; `roles` makes them of what `dynamic_security` reads
defaults        lists what differs although no line mentions it
data_directory  stores retained messages and sessions; `queues` turns queues into positions in a log
installation    does all of it, or nothing
"""
