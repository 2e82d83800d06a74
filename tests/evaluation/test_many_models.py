"""Many models are evaluated at once as they would be one after another."""

import pytest
import torch
from torch import nn

from fedgen.evaluation.losses import cross_entropy
from fedgen.evaluation.measure import finish_metric, finish_metrics
from fedgen.models.changing_buffers import StatePolicy
from fedgen.models.functional import supports_module
from fedgen.models.model import Model


def sequence(*layers: nn.Module) -> nn.Sequential:
    return nn.Sequential(*layers)


KNOWN = {
    "mlp": lambda: sequence(nn.Flatten(), nn.Linear(12, 7), nn.ReLU(), nn.Dropout(0.5), nn.Linear(7, 3)),
    "without bias": lambda: sequence(nn.Flatten(), nn.Linear(12, 5, bias=False), nn.Tanh(), nn.Linear(5, 3)),
    "logistic": lambda: sequence(nn.Flatten(), nn.Linear(12, 3)),
}


@pytest.mark.parametrize("name", KNOWN)
@pytest.mark.parametrize("most", [1, 1 << 22])
def test_models_evaluated_together_match_each_alone(name: str, most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgen.models.functional.MAX_OUTPUT_VALUES", most)
    torch.manual_seed(0)
    model = Model(KNOWN[name], cross_entropy, {})
    x, y = torch.randn(40, 3, 4), torch.randint(3, (40,))
    rows = torch.randn(9, model.layout.size)
    assert supports_module(model.module, model.layout, x)
    together = model.evaluate(rows, x, y)["loss"]
    alone = torch.stack([model.evaluate(row, x, y)["loss"] for row in rows])
    torch.testing.assert_close(together, alone, rtol=1e-5, atol=1e-6)


def test_unsupported_modules_are_not_evaluated_in_a_batch() -> None:
    x = torch.randn(4, 3, 4)
    hooked, tied = KNOWN["mlp"](), nn.Linear(12, 12)
    hooked[1].register_forward_hook(lambda module, inputs, output: 2 * output)
    frozen = KNOWN["mlp"]()
    frozen[1].requires_grad_(False)
    normalised = sequence(nn.Flatten(), nn.Linear(12, 3), nn.BatchNorm1d(3))
    for module in (hooked, frozen, normalised, sequence(nn.Flatten(), tied, tied), sequence(nn.Linear(4, 3))):
        assert not supports_module(module, Model(lambda own=module: own, cross_entropy, {}).layout, x)


def test_metrics_of_many_models_equal_those_of_each_alone() -> None:
    values, y = torch.rand(5, 5_000, dtype=torch.float64), torch.zeros(5_000)
    assert finish_metrics(cross_entropy, values, y) == pytest.approx(
        [finish_metric(cross_entropy, each, y) for each in values]
    )


IMAGE_LAYERS = {
    "running statistics": (lambda: nn.BatchNorm2d(4), 32),
    "statistics of the batch": (lambda: nn.BatchNorm2d(4, track_running_stats=False), 100),
}


@pytest.mark.parametrize("name", IMAGE_LAYERS)
def test_images_are_evaluated_a_few_at_once_where_that_changes_nothing(name: str) -> None:
    layer, most = IMAGE_LAYERS[name]
    torch.manual_seed(0)
    model = Model(
        lambda: sequence(nn.Conv2d(1, 4, 3), layer(), nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(4, 3)),
        cross_entropy,
        {},
    )
    x, y = torch.randn(100, 1, 64, 64), torch.randint(3, (100,))
    with torch.no_grad():
        plain = cross_entropy(model.fresh().eval()(x), y).double()
    batches: list[int] = []
    model.module.register_forward_pre_hook(lambda module, inputs: batches.append(len(inputs[0])))
    torch.testing.assert_close(model.evaluate(model.row_of(model.module), x, y)["loss"], plain, rtol=1e-5, atol=1e-6)
    assert max(batches) == most


class RecordsWeights(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        WEIGHTS.append(self.weight)
        return super().forward(x.flatten(1))


WEIGHTS: list[torch.Tensor] = []


@pytest.mark.parametrize("settled", [False, True])
def test_all_parts_of_a_set_are_evaluated_with_one_copy_of_the_weights(settled: bool) -> None:
    model = Model(
        lambda: RecordsWeights(4096, 2),
        cross_entropy,
        {},
        policy=StatePolicy(is_checked=True),
        changes_only_weights=settled,
    )
    x, y, row = torch.rand(160, 1, 64, 64), torch.arange(160) % 2, torch.randn(model.layout.size) / 64
    WEIGHTS.clear()
    losses = model.evaluate(row, x, y)["loss"]
    assert len(WEIGHTS) == 2 + 5  # two passes choose the size of the parts
    assert all(weight is WEIGHTS[-1] for weight in WEIGHTS[2:])
    assert WEIGHTS[-1].data_ptr() != row.data_ptr()
    torch.testing.assert_close(losses.float(), cross_entropy(model.module_at(row)(x), y))
