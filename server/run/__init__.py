"""A run: start and resume, signals, the choice of loop and backend, observers, the result.

Read `start.py` first, then `runner.py`.

May import all other packages of the server but `samples`; only the command line and `samples` import it.
"""
