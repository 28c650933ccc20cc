"""The logic of the MQTT broker, without sockets.

A module imports only modules of its own part and of the parts below it:

    broker, operations         put the parts together, and show their state to operators
    connections                one client: its packets, CONNECT and SUBSCRIBE; `Registry` has all sessions
    publishing                 accept messages and wills, append them to the logs, keep retained messages
    delivery                   send messages to sessions and groups: live, from the logs, and again
    sessions                   the state of a client: subscriptions, positions, unacknowledged messages
    logs                       `Logs` decides which log stores a topic, `Router` knows who reads it
    access, extensions         logins and rights; the formats that Highway adds to MQTT
    core                       settings, storage, clock, event loop and counters, which every part gets

Each piece of state belongs to one object, and only its methods change it. Everything here runs in the thread of the event loop.
"""

from .broker import Broker
from .settings import BrokerSettings, TopicEntry
