"""The connections of commands to a running broker: its admin socket, and MQTT."""
