apiVersion: v2
name: highway
description: An MQTT broker that stores every message in a durable log
type: application
version: 0.19.0
appVersion: 0.19.0
