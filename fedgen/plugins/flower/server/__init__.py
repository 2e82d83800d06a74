"""The parts of Flower apps that run at the coordinator.

Read `loop.py` first.
"""
