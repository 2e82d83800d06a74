"""Models: built in, or any torch.nn.Module by import path.

Read `model.py` first. This folder has what works on any module; the architectures are in `builtin/` and `hub/`.
"""
