"""The notes and warnings that need a run: on its duration, its workers, its training and its outcome.

Read `after_training.py` first. The notes on an experiment alone are in `fedgen.federation.notes`.
"""
