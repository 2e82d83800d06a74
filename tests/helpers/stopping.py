"""Stops a run as Ctrl-C does."""

import signal

from fedgen import Observer


class StopAfter(Observer):
    def __init__(self, round):
        self.last = round

    def round(self, record):
        if record.round == self.last:
            signal.raise_signal(signal.SIGINT)
