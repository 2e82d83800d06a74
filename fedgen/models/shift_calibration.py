"""Finds the units of a model's shifts, with about ten forward passes on a few seeded random tokens.

1. A layer's unit begins as the median standard deviation of its output channels.
2. A common factor makes random shifts of size 1 move the last hidden state by its own standard deviation.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf

import torch
from torch import Tensor, nn

from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.models.shifts import Shift, find_language_model, refuse_shifts, shifted_layers

TEXTS, TOKENS = 8, 16
"""The shape of the random input."""

FIRST_SIZE = 0.02
"""The size of the shifts, in standard deviations of their layers, that gives a first estimate of the factor."""

MOVEMENT = 0.2
"""The movement at which the factor is measured. It is far above the rounding noise of 16 bits, and nearly linear."""

DIRECTIONS = 8


@torch.no_grad()
def calibrate_units(module: nn.Module) -> tuple[float, ...]:
    """Return the units of a module's shifts, to three digits. This changes the shifts. Raises SettingError."""
    base = find_language_model(module.eval())
    shifts = shifted_layers(base)
    embeddings = base.get_input_embeddings().weight
    generator = torch.Generator().manual_seed(0)
    length = min(TOKENS, max(0, getattr(base.config, "max_position_embeddings", None) or 0) or TOKENS)
    tokens = torch.randint(len(embeddings), (TEXTS, length), generator=generator).to(embeddings.device)

    def compute_states() -> Tensor:
        try:
            return _as_rows(base(input_ids=tokens, attention_mask=torch.ones_like(tokens))[0])
        except Exception as error:
            raise_if_bug()
            refuse_shifts(f"{type(base).__name__} does not run on tokens alone ({format_exception(error)})")

    def record_deviation(shift: Shift, layer: nn.Module, inputs: object, outputs: object) -> None:
        if isinstance(outputs, Tensor) and len(rows := _as_rows(outputs)) > 1:
            shift.unit = float(rows.std(0).cpu().median())

    with ExitStack() as hooks:
        for path, shift in shifts.items():
            shift.unit = 0.0  # which remains for a layer that the model does not call
            shift.shift.zero_()
            hooks.enter_context(base.get_submodule(path).register_forward_hook(partial(record_deviation, shift)))
        plain_states = compute_states()

    measure_gain = partial(_measure_gain, [*shifts.values()], compute_states, plain_states, generator)
    gain = measure_gain(size=MOVEMENT / measure_gain(size=FIRST_SIZE, directions=1), directions=DIRECTIONS)
    return tuple(float(f"{shift.unit / gain:.3g}") for shift in shifts.values())


def _as_rows(outputs: Tensor) -> Tensor:
    """Flatten outputs[b, t, h] to [n, h], without the first position, whose activations can be huge."""
    return (outputs[:, 1:] if outputs.dim() == 3 else outputs).reshape(-1, outputs.shape[-1]).float()


def _measure_gain(
    shifts: Sequence[Shift],
    compute_states: Callable[[], Tensor],
    plain_states: Tensor,
    generator: torch.Generator,
    size: float,
    directions: int,
) -> float:
    """Return by how many standard deviations random shifts move the last hidden state, per unit of their size."""
    variances = plain_states.var(0)
    mean_squares = []
    for _ in range(directions):
        for shift in shifts:
            shift.shift.copy_(size * (2 * torch.randint(2, shift.shift.shape, generator=generator) - 1))
        squares = (compute_states() - plain_states).square().mean(0)
        mean_squares.append((squares / variances)[variances > 0].mean())
    gain = float(torch.stack(mean_squares).mean().sqrt()) / size
    if not 0 < gain < inf:
        refuse_shifts("the model's last hidden state is constant or not finite on random tokens")
    return gain
