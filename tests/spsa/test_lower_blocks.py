"""SPSA computes frozen lower blocks once per batch, wherever that gives the same bits."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedgen
from fedgen.models import lower_blocks
from fedgen.models.lower_blocks import LowerBlocks


class Tower(nn.Module):
    """Two frozen blocks below a trained one. `quirk` names something that makes their output unsafe to reuse."""

    def __init__(self, quirk=""):
        super().__init__()
        torch.manual_seed(0)
        self.quirk = quirk
        self.entry = nn.Linear(4, 4).requires_grad_(quirk == "trained layer below")
        self.blocks = nn.ModuleList(nn.Linear(4, 4).requires_grad_(index == 2) for index in range(3))

    def forward(self, x):
        x = self.entry(x)
        if self.quirk == "trained weight below":
            x = x + self.blocks[2].bias
        if self.quirk == "noise":
            x = x + torch.randn_like(x)
        states = []
        for block in [*self.blocks] * (2 if self.quirk == "blocks run twice" else 1):
            x = block(x).tanh_()
            states.append(x)
        return x + states[0] if self.quirk == "skip connection" else x


def compute_losses(module, compute_loss):
    """Return the losses of two batches at five sets of weights each, and how often the first block was computed."""
    calls = []
    forward = module.blocks[0].forward
    module.blocks[0].forward = lambda x: calls.append(x) or forward(x)
    torch.manual_seed(1)
    losses = []
    with torch.no_grad():
        for x in torch.randn(2, 3, 4):
            for _ in range(5):
                for weight in module.parameters():
                    weight.add_(0.1 * weight.requires_grad)
                losses.append(compute_loss(x))
    return torch.stack(losses), len(calls)


@pytest.mark.parametrize(
    "quirk", ["", "trained layer below", "trained weight below", "noise", "blocks run twice", "skip connection"]
)
def test_losses_have_the_bits_of_whole_forward_passes(quirk):
    plain, module = Tower(quirk), Tower(quirk)
    blocks = LowerBlocks(module, torch.device("cpu"))
    batches = []

    def compute_with_reuse(x):
        if not batches or batches[-1] is not x:
            blocks.forget_batch()
            batches.append(x)
        return blocks.compute_loss(0, lambda: module(x).square().mean())

    expected, plain_calls = compute_losses(plain, lambda x: plain(x).square().mean())
    losses, calls = compute_losses(module, compute_with_reuse)
    assert torch.equal(losses, expected)
    assert calls == (plain_calls if quirk else 3)  # once per batch, and once for the trial


class OccasionalTower(Tower):
    """Its quirk shows only in a batch of two samples, or once the weights have moved."""

    def forward(self, x):
        is_rare_batch = len(x) == 2
        bias = self.blocks[2].bias
        if is_rare_batch and self.quirk == "trained weight below":
            x = x + bias
        first_state = self.blocks[0](x)
        x = first_state + bias if self.quirk == "trained weight between" else first_state
        x = self.blocks[2](self.blocks[1](x))
        return x + first_state if is_rare_batch and self.quirk == "skip connection" else x


@pytest.mark.parametrize(
    ("quirk", "first_step"), [("trained weight below", 0.1), ("skip connection", 0.1), ("trained weight between", 0.0)]
)
@torch.no_grad()
def test_a_quirk_that_the_first_batch_hides_changes_no_loss(quirk, first_step):
    """The measurement of the rate begins with a perturbation so small that 16 bits round it away."""
    module = OccasionalTower(quirk)
    blocks = LowerBlocks(module, torch.device("cpu"))
    for x, step in ((torch.ones(3, 4), first_step), (torch.ones(2, 4), 0.1)):
        blocks.forget_batch()
        for _ in range(3):
            module.blocks[2].bias.add_(step)
            assert blocks.compute_loss(0, lambda x=x: module(x).square().mean()) == module(x).square().mean()


@pytest.mark.ci
def test_a_custom_loss_is_called_once_for_each_loss(tmp_path, monkeypatch):
    """It may have a state or draw random numbers, so neither a trial nor a second attempt may call it."""
    monkeypatch.setattr(LowerBlocks, "_skip", lambda *arguments: pytest.fail("the blocks were skipped"))
    samples = TensorDataset(torch.eye(4), torch.arange(4))
    experiment = fedgen.Experiment(
        data={"train": [samples, samples], "test": samples},
        model=Tower(),
        training={"method": "spsa", "optimizer": {"lr": 0.01}, "compute_loss": compute_mean_square},
        federation={"rounds": 1},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    fedgen.run(experiment, tmp_path / "run")


def compute_mean_square(model, batch):
    return model(batch[0]).square().mean()


@pytest.mark.ci
@pytest.mark.parametrize("micro_batch_size", [None, 2])
def test_a_run_has_the_hash_of_one_without_reuse(micro_batch_size, tmp_path, monkeypatch):
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    samples = TensorDataset(x, x.argmax(1))
    experiment = fedgen.Experiment(
        data={"train": [samples, samples], "test": samples},
        model=Tower(),
        training={"method": {"name": "spsa", "samples": 3}, "batch_size": 5, "micro_batch_size": micro_batch_size},
        federation={"rounds": 3},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    skips = []
    skip = LowerBlocks._skip
    monkeypatch.setattr(LowerBlocks, "_skip", lambda *arguments: skips.append(1) or skip(*arguments))
    reused = fedgen.run(experiment, tmp_path / "reused")
    assert skips
    monkeypatch.setattr(lower_blocks, "find_lower_blocks", lambda module: [])
    assert fedgen.run(experiment, tmp_path / "whole").sha256 == reused.sha256
