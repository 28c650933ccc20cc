"""The logic of the MQTT broker, without sockets. README.md explains its parts, its words and its rules.

Everything here runs in the thread of the event loop.
"""

from .broker import Broker
from .settings import BrokerSettings, TopicEntry
