"""The built-in evaluation of `training.compute_loss` on graphs, and with metrics that are undefined."""

import pytest
import scans
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.federation import Federation

GENERATOR = torch.Generator().manual_seed(0)
GRAPHS = {f"{n} nodes": [(torch.randn(n, 2, generator=GENERATOR), torch.arange(n) % 2)] for n in (40, 6, 10)}
X, Y = map(torch.cat, zip(*scans.pooled(GRAPHS), strict=True))


class Caching(nn.Linear):
    """Keeps its first input, as a layer that caches its graph does."""

    cached = None

    def forward(self, x):
        if self.cached is None:
            self.cached = x
        return super().forward(self.cached)


def graph_experiment(further, layer=nn.Linear, metrics=(), validation=GRAPHS, **training):
    def compute_loss(model, batch):
        outputs, y = model(batch[0][0]), batch[1][0]
        return {"loss": cross_entropy(outputs, y), **further(outputs, y)}

    torch.manual_seed(0)
    training |= {"compute_loss": compute_loss, "evaluate": None, "batch_size": 1}
    return scans.experiment(
        GRAPHS, GRAPHS, validation, model={"name": layer(2, 2), "metrics": metrics}, training=training
    )


def predictions(outputs, y):
    return {"outputs": outputs, "targets": y}


def accuracy_of(result):
    return float((nn.Linear.forward(result.model(), X).argmax(1) == Y).double().mean())


@pytest.mark.ci
@pytest.mark.parametrize("layer", [nn.Linear, Caching])
def test_metrics_cover_all_nodes_of_the_right_graphs(layer, run_in):
    result = run_in(graph_experiment(predictions, layer, ["accuracy"]))
    assert result.metrics["accuracy"] == result.saved_metrics["accuracy"] == pytest.approx(accuracy_of(result))


@pytest.mark.ci
def test_the_batch_weight_weights_the_clients(run_in):
    def further(outputs, y):
        return {"accuracy": (outputs.argmax(1) == y).double().mean(), "nodes": len(y)}

    result = run_in(graph_experiment(further, batch_weight="nodes"))
    assert result.metrics["client_sample_weighted_accuracy"] == pytest.approx(accuracy_of(result))


@pytest.mark.ci
@pytest.mark.parametrize(("name", "state"), [("size", "completed"), ("size_loss", "degraded")])
def test_undefined_batches_are_left_out_unless_of_a_loss(name, state, run_in):
    result = run_in(graph_experiment(lambda outputs, y: {name: len(y) if len(y) < 40 else torch.nan}))
    assert result.state == state
    if state == "completed":
        assert result.metrics["size"] == result.metrics["train_size"] == result.metrics["client_size"] == 8
        assert any("batches" in warning for warning in result.warnings)


@pytest.mark.ci
def test_clients_that_train_alone_warn_of_undefined_validation_batches(run_in):
    def further(outputs, y):
        return {"size": torch.nan if len(y) == 3 else len(y)}

    result = run_in(graph_experiment(further, validation=[(X[:3], Y[:3]), (X[:5], Y[:5])], method="local"))
    assert result.metrics["validation_size"] == 5
    assert any("validation size is undefined for some batches" in warning for warning in result.warnings)


@pytest.mark.ci
def test_a_wholly_undefined_metric_is_left_out(run_in):
    result = run_in(graph_experiment(predictions, metrics=["auc"], validation=[(X, 0 * Y)]))
    assert (result.state, result.best.by) == ("completed", "validation_loss")
    assert "validation_auc" not in {**result.metrics, **result.saved_metrics}
    assert any("validation AUC" in warning for warning in result.warnings)


@pytest.mark.parametrize("compute_loss", [scans.compute_loss, lambda model, batch: model(batch[0]).mean()])
def test_what_it_cannot_evaluate_points_to_the_test_loop(compute_loss):
    with pytest.raises(fedgen.SettingError, match=r"training\.evaluate"):
        Federation(scans.experiment(training={"compute_loss": compute_loss, "evaluate": None}))
