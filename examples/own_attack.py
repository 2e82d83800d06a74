"""Two attacks and a layer-wise rule as plain functions; see docs/howto/own-attack.md.

fedgen stress examples/stress.toml --attacks own_attack:alie,own_attack:rewind --rules median,own_attack:clip_layers
"""

import torch


def alie(honest):
    """Send the honest mean plus 1.5 standard deviations in every coordinate."""
    return honest.mean(0) + 1.5 * honest.std(0)


def rewind(honest, memory):
    """Undo the recent progress: send -5 times a moving average of the honest means."""
    memory["trend"] = 0.9 * memory.get("trend", 0) + 0.1 * honest.mean(0)
    return -5 * memory["trend"]


def clip_layers(updates, shapes):
    """Clip each tensor of every update to that tensor's median norm, and average the updates."""
    means = []
    for layer in updates.split([shape.numel() for shape in shapes.values()], dim=1):
        norms = layer.norm(dim=1, keepdim=True).clamp_min(1e-12)
        means.append((layer * (norms.median() / norms).clamp_max(1)).mean(0))
    return torch.cat(means)
