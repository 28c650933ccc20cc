"""The parts of the broker that run only in a cluster.

Several brokers (nodes) share their logs and state through `highway.jetstream`, whose README explains the design and the
terms. Start reading at `node.py`. The rest of the broker sees other nodes only through `highway.broker.peers`. All code
here runs on the event loop.
"""
