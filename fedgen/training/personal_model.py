"""Stores `context.personal_model` of `training.fit` as client state."""

import torch
from torch import Tensor, nn

from fedgen.contracts import Block
from fedgen.errors import FedgenError
from fedgen.models.model import Model
from fedgen.models.tensor_kinds import list_module_tensors
from fedgen.parameters import Tensors

PERSONAL, HAS_PERSONAL = "personal_model", "has_personal_model"
"""The names of the models' rows [n, d], and of bool[n], which marks the clients that have one."""

BUFFER = "personal_buffer."
"""The prefix of buffers that training changes and that are no part of a row, such as BatchNorm's counters."""


def read_personal(client_state: Tensors, row: int) -> tuple[Tensor, Tensors] | None:
    """Return the weights [d] and the buffers of one client's personal model, if it has one."""
    if HAS_PERSONAL not in client_state or not client_state[HAS_PERSONAL][row]:
        return None
    buffers = {name.removeprefix(BUFFER): value[row] for name, value in client_state.items() if name.startswith(BUFFER)}
    return client_state[PERSONAL][row], buffers


class PersonalModels:
    """The personal models of a block. Their client `state` is empty until a client uses one."""

    def __init__(self, model: Model, buffers: Tensors, block: Block) -> None:
        self._model, self._buffers, self._block = model, buffers, block
        self.state: Tensors = {}

    def keep(self, row: int, personal: object, like: nn.Module) -> None:
        """Store a client's module, or None. Raises FedgenError unless it is of the same kind as `like`."""
        if personal is None and read_personal(self._block.client_state, row) is None:
            return
        if not self.state:
            start = self._block.start
            examples = {PERSONAL: start, HAS_PERSONAL: start.new_zeros(len(start), dtype=torch.bool)}
            examples |= {BUFFER + name: value for name, value in self._buffers.items()}
            self.state = {name: self._block.stored(name, value).clone() for name, value in examples.items()}
        self.state[HAS_PERSONAL][row] = personal is not None
        if personal is not None:
            tensors = self._checked_tensors(personal, like)
            self.state[PERSONAL][row] = self._model.flatten(tensors)
            for name in self._buffers:
                self.state[BUFFER + name][row] = tensors[name]

    def _checked_tensors(self, personal: object, like: nn.Module) -> Tensors:
        expected = list_module_tensors(like)
        given = self._model.for_custom_code(like)
        prefix = "" if given is like else "model."  # of a wrapper, which the user's function does not see
        own_tensors = list_module_tensors(personal) if isinstance(personal, nn.Module) else {}
        tensors = {prefix + name: tensor for name, tensor in own_tensors.items()}
        same_shapes = {name: each.shape for name, each in tensors.items()} == {
            name: each.shape for name, each in expected.items()
        }
        if type(personal).__name__ != type(given).__name__ or not same_shapes:
            raise FedgenError(
                f"context.personal_model must be a {type(given).__name__} with the same layers as `model`, such as "
                "copy.deepcopy(model); keep the state_dict() of any other module in context.state, under one key for "
                "each architecture, and score it in training.fit, as fedgen evaluates only `model`"
            )
        for name, _ in like.named_parameters():
            is_stored = name in self._model.layout.shapes or name in self._buffers
            if not is_stored and not torch.equal(tensors[name].to(expected[name]), expected[name]):
                raise FedgenError(
                    f"context.personal_model differs from `model` in the frozen parameter {name!r}, which is not "
                    "stored; start from copy.deepcopy(model), and train only what model.trained names"
                )
        return tensors
