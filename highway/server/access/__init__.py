"""Authentication by certificate, password or amqtt plugin. Plugins can also authorise access to topics."""
