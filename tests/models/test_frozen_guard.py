"""Frozen parameters stay as they are, whoever gets a module."""

from dataclasses import dataclass

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import fedgen
from fedgen.methods.sgd import LocalSgd
from fedgen.models.frozen_guard import FrozenChecksums
from fedgen.models.weightless_copies import copy_module
from fedgen.server.run.loop_choice import check_federation

HEAD = {"name": "mlp", "trained": "head"}
WRITES = {
    "in place": lambda layer: layer.weight.mul_(0.99),
    "one value through data": lambda layer: layer.weight.data[1, 1].add_(1e-6),
    "numpy": lambda layer: layer.weight.numpy().fill(0),
    "signs": lambda layer: layer.weight.data.neg_(),
    "order": lambda layer: layer.weight.copy_(layer.weight.flip(0)),
    "other memory": lambda layer: setattr(layer.weight, "data", layer.weight + 1),
    "other parameter": lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight + 1)),
}


@pytest.mark.parametrize("write", WRITES)
def test_every_kind_of_write_is_detected(write):
    torch.manual_seed(0)
    layer = nn.Linear(30, 20).requires_grad_(False)
    checksums = FrozenChecksums(layer)
    WRITES[write](layer)
    assert checksums.first_changed() == "weight"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_loading_the_same_values_is_no_change(dtype):
    module = nn.Conv2d(3, 3, 3).to(dtype=dtype, memory_format=torch.channels_last).requires_grad_(False)
    module.scale, module.empty = (nn.Parameter(each, False) for each in (torch.tensor(torch.nan), torch.empty(0)))
    checksums = FrozenChecksums(module)
    module.load_state_dict({name: value.clone() for name, value in module.state_dict().items()})
    module.double()
    assert checksums.first_changed() == ""


def test_a_copy_shares_only_the_memory_of_frozen_parameters():
    module = nn.Linear(2, 2).requires_grad_(False)
    copy = copy_module(module)
    assert copy.weight.data_ptr() == module.weight.data_ptr()
    copy.half().requires_grad_()
    assert (module.weight.dtype, module.weight.requires_grad) == (torch.float32, False)


def trains_and_freezes_again(model, loader, context):
    optimizer = context.optimizer(model.requires_grad_())
    x, y = next(iter(loader))
    nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
    model[1].requires_grad_(False)


def writes_and_fails(model, loader, context):
    context.global_model[1].weight.data.mul_(0.5)
    raise ValueError


@dataclass(frozen=True, kw_only=True)
class Decaying(LocalSgd):
    def client_update(self, broadcast, block):
        for parameter in self.learner.model.fresh().parameters():
            parameter.data.mul_(0.9)
        return super().client_update(broadcast, block)


@pytest.mark.ci
@pytest.mark.parametrize(
    "training", [{"fit": trains_and_freezes_again}, {"fit": writes_and_fails}, {"method": Decaying}]
)
def test_custom_code_that_changes_a_frozen_parameter_fails_the_run(training, tiny, run_in):
    with pytest.raises(fedgen.FedgenError, match=r"(fit|Decaying') changed the frozen parameter '1\.weight'"):
        run_in(tiny(model=HEAD, training=training))


class Drifting(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(64, 10)
        self.offset = nn.Parameter(torch.zeros(64), requires_grad=False)

    def forward(self, x):
        if self.training:
            self.offset.data += 0.01
        return self.linear(x.flatten(1) - self.offset)


@pytest.mark.ci
@pytest.mark.parametrize("aggregates", [True, False])
def test_a_frozen_parameter_that_the_module_changes_is_aggregated_or_reset_for_each_client(aggregates, tiny, run_in):
    model = {"name": Drifting, "aggregate_changes": aggregates}
    whole = run_in(tiny(model=model), "whole")
    half = run_in(tiny(model=model, federation={"rounds": 1}), "half")
    assert fedgen.resume(half.folder, rounds=2).sha256 == whole.sha256
    assert load_file(whole.folder / "model.safetensors")["offset"].any() == aggregates
    assert "'offset'" in (whole.folder / "events.jsonl").read_text()


@pytest.mark.ci
def test_the_checks_before_a_run_leave_the_frozen_weights_of_a_gan_unchanged(tiny):
    gan = {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 8, "trained": "lora"}
    experiment = tiny(model=gan, training={"method": "fedsyn"}, federation={"cohort": 1.0})
    model = check_federation(experiment, begins=True).learner.model
    torch.testing.assert_close(model.module.state_dict(), model._build(model.seed).state_dict(), rtol=0, atol=0)
