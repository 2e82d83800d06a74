"""CUDA graphs: the kernels of a pass are recorded once, and launched together whenever its shapes come again.

Python takes longer to launch the kernels of a small pass than a GPU takes to compute them. Read `step_graphs.py` first.
"""
