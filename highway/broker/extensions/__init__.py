"""The formats that Highway adds to MQTT: requests to the log, bundles, and what bridges tell each other."""
