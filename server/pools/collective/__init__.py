"""The collective transport, in which workers exchange tensors directly through torch.distributed.

Read `rank.py` first.
"""
