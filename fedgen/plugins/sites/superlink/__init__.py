"""The transport over Flower's SuperLink, which queues messages, authenticates sites and checks heartbeats.

Read `envelope.py` first.
These modules use private parts of flwr, whose version `fedgen.plugins.flower.versions` checks. May import `pools`.
"""
