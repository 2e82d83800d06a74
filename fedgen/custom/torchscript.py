"""Refuses modules of TorchScript and torch.export, which take no hooks or cannot change their mode."""

import torch
from torch import nn

from fedgen.errors import SettingError


def refuse_exported(module: nn.Module) -> None:
    """Raise SettingError if a part is from torch.export, which replaces `eval` by a function that raises."""
    if any(isinstance(part, torch.fx.GraphModule) and "eval" in vars(part) for part in module.modules()):
        raise SettingError(
            "a module from torch.export cannot switch between training and evaluation; pass the torch.nn.Module "
            "from which it was exported"
        )


def refuse_compiled(module: nn.Module) -> None:
    """Raise SettingError if a module that is to be trained has a part from torch.export or TorchScript."""
    refuse_exported(module)
    for path, part in module.named_modules():
        if isinstance(part, torch.jit.ScriptModule):
            subject = f"the layer {path!r}" if path else "the module"
            raise SettingError(
                f"{subject} is compiled with TorchScript, which fedgen cannot train; pass it as it was before "
                "torch.jit.script or torch.jit.trace, and compile result.model() afterwards"
            )
