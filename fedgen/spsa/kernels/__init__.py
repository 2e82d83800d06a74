"""The implementations that add a random direction to the weights. All of them give the same bits.

`fedgen.spsa.directions` chooses one. Read `by_numpy.py` first.
"""
