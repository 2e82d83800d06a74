"""The closures in the copy of a module behave like those in the original."""

import torch
from torch import nn

from fedgen.custom.device_transfer import to_device
from fedgen.custom.module_copy import deep_copy


def test_hooks_still_share_a_variable_that_one_of_them_assigns():
    layer = nn.Linear(2, 2)
    shortcut = layer.bias

    def remember_input(module, inputs):
        nonlocal shortcut
        shortcut = inputs[0]

    layer.register_forward_pre_hook(remember_input)
    layer.register_forward_hook(lambda module, inputs, output: output + shortcut)
    x = torch.ones(2)

    output_of_copy = deep_copy(layer)(x)

    assert shortcut is layer.bias
    assert torch.equal(output_of_copy, layer(x))


def test_a_moved_module_calls_its_own_layers_through_a_closure():
    module = nn.Sequential(nn.Linear(2, 2))
    module.get_weight = lambda: module[0].weight
    assert to_device(module, torch.device("meta")).get_weight().is_meta
    assert not module.get_weight().is_meta
