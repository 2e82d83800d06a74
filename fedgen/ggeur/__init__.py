"""GGEUR: geometry-guided augmentation of embeddings (Y. Ma et al., arXiv 2503.06457).

This package runs the method in a federation, and `fedgen.geometry` has its mathematics. The steps of the paper are:

1. Each participant computes the count, mean and covariance of its classes (equation 1), and uploads them:
   `setup_exchange.py`, with `geometry/statistics.py` and `geometry/uploads.py`.
2. The server pools them into one covariance per class (equation 4): `setup_exchange.py`, with `geometry/pooling.py`.
3. It decomposes each covariance into the class's geometric shape: `method.py`, with `geometry/shapes.py`.
4. Each participant generates embeddings with these shapes (equation 5, algorithms 1 and 2), and trains on them:
   `method.py`, with `geometry/sampler.py`.

`parameters.py` has the settings and their checks, and `exhibits.py` the items of the report. The closed-form heads
(`geometry/heads.py`) and the removal of client effects (`geometry/client_effects.py`) are not in the paper.
"""
