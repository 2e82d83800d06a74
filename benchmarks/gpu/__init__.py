"""Whole rounds on one GPU, beside plain PyTorch loops."""
