"""A run: start and resume, signals, the choice of loop and backend, observers, the result.

Read `start.py` first, then `runner.py`.

`SERVER_PACKAGES` in tests/project/test_layers.py says which packages it may import, and which may import it.
"""
