"""Which parameters of a model are trained, and what is left of them in the model that is exported."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.models.inspection.last_layer import LastLayer, made_last
from fedgen.models.lora import Lora, LowRankUpdate, merge_adapters
from fedgen.models.weightless_copies import copy_module
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment

SUBSETS: dict[str, dict[str, Any]] = {
    "all": {},
    "head": {},
    "biases": {},
    "names": {"patterns": ["0.*"]},
    "lora": {"rank": 2},
    "subspace": {"size": 30},
}


class Mixed(nn.Sequential):
    """Attention, a norm and a head: weights that layers read in different ways."""

    def __init__(self) -> None:
        inner = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        super().__init__(inner, nn.LayerNorm(8), nn.Flatten(), nn.Linear(64, 10))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x.view(-1, 8, 8))  # type: ignore[no-any-return]


def test_every_subset_has_a_case() -> None:
    assert {*SUBSETS, "shifts"} == set(registry.members("subset"))  # hub/test_shifts.py has models for that one


@pytest.mark.ci
@pytest.mark.parametrize("name", SUBSETS)
def test_a_subset_is_trained_and_exported_as_the_module_itself(
    name: str, tiny: Callable[..., Experiment], user_module: Callable[[str, str], Any]
) -> None:
    model = {"name": "test_subsets_own:Mixed", "trained": {"name": name, **SUBSETS[name]}}
    user_module("test_subsets_own", f"import importlib.util\nfrom {Mixed.__module__} import Mixed\n")
    learner = Federation(tiny(model=model, training={"optimizer": {"lr": 0.5}})).learner.model
    expected = {
        "all": sum(each.numel() for each in Mixed().parameters()),
        "head": 650,
        "biases": 24 + 8 + 16 + 8 + 32 + 16 + 650,
        "names": sum(each.numel() for each in Mixed()[0].parameters()),
        "lora": 650 + 2 * (24 + 8 + 8 + 8 + 16 + 8 + 8 + 16),
        "subspace": 30,
    }
    assert learner.parameters.size == expected[name]
    row = torch.randn(learner.layout.size, generator=torch.Generator().manual_seed(1)) * 0.1
    x = torch.rand(5, 1, 8, 8, generator=torch.Generator().manual_seed(2))
    plain = Mixed().eval()
    plain.load_state_dict(learner.state_dict(row), strict=True)
    learner.module.eval()
    with torch.no_grad():
        trained = learner.forward(learner.layout.view(row), x)
        torch.testing.assert_close(plain(x), trained, rtol=1e-4, atol=1e-5)
        start = learner.forward({}, x)
    assert not torch.allclose(trained, start, atol=1e-3)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("method", ["sgd", "spsa"])
@pytest.mark.parametrize("name", ["lora", "subspace"])
def test_few_numbers_are_sent_and_many_weights_change(
    method: str, name: str, tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    model = {"name": "mlp", "hidden": [16], "trained": {"name": name, **SUBSETS[name]}}
    training = {"method": method, "batch_size": 64, **({"steps": 1} if method == "sgd" else {"steps": None})}
    result = run_in(tiny(model=model, training=training, federation={"rounds": 3}))
    exported = load_file(result.folder / "model.safetensors")
    assert {each: list(value.shape) for each, value in exported.items()} == {
        **{"1.weight": [16, 64], "1.bias": [16]},
        **{"3.weight": [10, 16], "3.bias": [10]},
    }
    numbers = {"lora": 2 * (16 + 64) + 170, "subspace": 30}[name]
    assert result.records[1].bytes.up == 4 * (4 * numbers if method == "sgd" else 1)


def test_patterns_without_a_parameter_are_named(tiny: Callable[..., Experiment]) -> None:
    model = {"name": "mlp", "hidden": [16], "trained": {"name": "names", "patterns": ["layer.*"]}}
    with pytest.raises(SettingError, match=r"model.trained: no parameter is called 'layer.\*'"):
        Federation(tiny(model=model))


class Tied(nn.Module):
    """Two layers that share their weights."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.head = nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 10)
        self.second.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.second(self.first(x.flatten(1)).relu()).relu())  # type: ignore[no-any-return]


@pytest.mark.ci
@pytest.mark.parametrize("name", ["lora", "subspace"])
def test_shared_weights_stay_shared(
    name: str, tiny: Callable[..., Experiment], user_module: Callable[[str, str], Any]
) -> None:
    user_module("test_subsets_tied", f"from {Tied.__module__} import Tied\n")
    model = {"name": "test_subsets_tied:Tied", "trained": {"name": name, **SUBSETS[name]}}
    learner = Federation(tiny(model=model)).learner.model
    row = torch.randn(learner.layout.size, generator=torch.Generator().manual_seed(1)) * 0.1
    x = torch.rand(5, 1, 8, 8, generator=torch.Generator().manual_seed(2))
    plain = Tied()
    plain.load_state_dict(learner.state_dict(row))
    torch.testing.assert_close(plain(x), learner.forward(learner.layout.view(row), x), rtol=1e-4, atol=1e-5)


class Conv1D(nn.Module):
    """As that of transformers, whose weight is transposed."""

    __module__ = "transformers.pytorch_utils"

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(4, 6))
        self.bias = nn.Parameter(torch.randn(6))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.addmm(self.bias, x.view(-1, 4), self.weight).view(*x.shape[:-1], 6)


ADAPTED: dict[str, Callable[[], nn.Module]] = {
    "linear": lambda: nn.Linear(4, 6),
    "without a bias": lambda: nn.Linear(4, 6, bias=False),
    "transposed": Conv1D,
    "embedding": lambda: nn.Embedding(9, 6, padding_idx=0),
    "embedding of bounded length": lambda: nn.Embedding(9, 6, max_norm=1.0),
    "convolution": lambda: nn.Conv1d(4, 6, 1),
}


@pytest.mark.parametrize("layer", ADAPTED)
def test_adapters_beside_weights_compute_what_merged_weights_do(layer: str) -> None:
    torch.manual_seed(0)
    module = nn.Sequential(ADAPTED[layer](), nn.Linear(6, 2))
    x = torch.randint(9, (3, 4)) if isinstance(module[0], nn.Embedding) else torch.randn(3, 4, 4)
    before = {name: value.clone() for name, value in module[0].state_dict().items()}
    Lora(rank=2, patterns=("0.weight",)).choose(module)
    adapter = next(each for each in module.modules() if isinstance(each, LowRankUpdate))
    nn.init.normal_(adapter.b)
    copy = copy_module(module)
    outputs = module[0](x)
    whole = merge_adapters(copy)[0]
    assert type(whole) is type(ADAPTED[layer]())
    assert not torch.allclose(whole.weight, before["weight"])
    torch.testing.assert_close(outputs, whole(x))
    torch.testing.assert_close(module[0](x), outputs, rtol=0, atol=0, msg="the copy has changed it")


def test_adapters_without_a_weight_are_refused(tiny: Callable[..., Experiment]) -> None:
    with pytest.raises(SettingError, match="gets an adapter"):
        Federation(tiny(model={"name": "logistic", "trained": "lora"}))


class Order(nn.Module):
    """Layers that are made in another order than that of their use; `kind` says what follows the last one."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        self.kind = kind
        self.classifier = nn.Linear(8, 10, bias=kind != "no bias")
        self.scale = nn.Parameter(torch.ones(8))
        self.first = nn.Linear(64, 8)
        self.other = nn.Linear(8, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        features = self.first(x.flatten(1)) * self.scale
        if self.kind == "by hand":
            return features @ self.other.weight.T + self.other.bias
        if self.kind == "sum":
            return self.classifier(features) + self.other(features)  # type: ignore[no-any-return]
        self.other(features)  # an auxiliary output that is not returned
        outputs: torch.Tensor = self.classifier(features)
        return outputs.log_softmax(1) if self.kind == "softmax" else outputs


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("plain", {"classifier.weight", "classifier.bias"}),
        ("no bias", {"classifier.weight"}),
        ("softmax", {"classifier.weight", "classifier.bias"}),
        ("by hand", {"other.weight", "other.bias"}),
        ("sum", {"classifier.weight", "classifier.bias", "other.weight", "other.bias"}),
    ],
)
def test_the_last_layer_is_the_one_whose_output_is_the_modules(kind: str, expected: set[str]) -> None:
    module, x = Order(kind), torch.rand(2, 64)
    state = torch.random.get_rng_state()
    assert LastLayer(x)(module) == expected
    assert LastLayer(x, with_autograd=False)(module) == expected
    assert torch.equal(torch.random.get_rng_state(), state)
    assert all(each.grad is None for each in module.parameters())


@pytest.mark.parametrize("trained", ["head", "biases", "lora"])
def test_subsets_train_the_last_layer_that_is_used(
    trained: str, tiny: Callable[..., Experiment], user_module: Callable[[str, str], Any]
) -> None:
    user_module("test_subsets_order", f"from {Order.__module__} import Order\n")
    model = {"name": "test_subsets_order:Order", "kind": "plain", "trained": {"name": trained}}
    shapes = Federation(tiny(model=model)).learner.model.parameters.shapes
    assert {"classifier.weight", "classifier.bias"} <= shapes.keys()
    assert not {"other.weight", "first.weight"} & shapes.keys()


def test_fedrep_keeps_the_last_layer_that_is_used(
    tiny: Callable[..., Experiment], user_module: Callable[[str, str], Any]
) -> None:
    user_module("test_subsets_fedrep", f"from {Order.__module__} import Order\n")
    method = Federation(
        tiny(model={"name": "test_subsets_fedrep:Order", "kind": "plain"}, training={"method": "fedrep"})
    ).method
    assert method.own_names() == {"classifier.weight", "classifier.bias"}  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", ["logistic", "mlp", {"name": "cnn", "padding": 1}], ids=str)
def test_built_in_models_create_their_output_layer_last(name: Any, tiny: Callable[..., Experiment]) -> None:
    model = Federation(tiny(model={"name": name} if isinstance(name, str) else name)).learner.model
    assert model.last_layer == made_last(model.module)
