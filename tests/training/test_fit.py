"""`training.fit`: a user's own training loop."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch
from paths import ROOT
from random_user_code import noisy_fit
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy

import fedgen
from fedgen.custom.state_tree import read_tree, write_trees
from fedgen.training.batches import draw_batches

SEEN = []


def plain(model, loader, context):
    optimizer = context.optimizer(model)
    for x, y in loader:
        optimizer.zero_grad()
        loss = cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
    return loss


def watching(model, loader, context):
    passes = [torch.cat([y for _, y in loader]) for _ in range(2)]
    SEEN.append((context.round, context.client, context.state.get("last"), passes, len(loader), len(loader.dataset)))
    context.state["last"] = context.round
    with torch.no_grad():
        next(model.parameters()).add_(1)
    torch.testing.assert_close(next(context.global_model.parameters()) + 1, next(model.parameters()))


def returns_the_model(model, loader, context):
    return model


def keeps_the_model(model, loader, context):
    context.state["model"] = model


def two_arguments(model, loader):
    pass


def weights(result):
    return load_file(result.folder / "model.safetensors")


def test_a_plain_loop_trains_as_fedgen_does(tiny, run_in):
    tables = {"model": {"name": "mlp", "hidden": [8], "norm": "batch"}, "data": {"augment": ["flip"]}}
    training = {"steps": 3, "optimizer": {"momentum": 0.9}, "schedule": "cosine"}
    custom = run_in(tiny(**tables, training={**training, "fit": plain}), "custom")
    torch.testing.assert_close(weights(custom), weights(run_in(tiny(**tables, training=training))))
    assert 1 < custom.records[-1].metrics["train_loss"] < 3


@pytest.mark.ci
def test_the_callers_random_numbers_are_left_alone(tiny, run_in):
    np.random.seed(0)
    run_in(tiny(training={"fit": noisy_fit}, federation={"rounds": 1}))
    assert np.random.rand() == np.random.RandomState(0).rand()


@pytest.mark.ci
def test_fit_receives_the_loader_and_the_context(tiny, run_in):
    SEEN.clear()
    tables = {"data": {"clients": 2}, "training": {"fit": watching, "steps": None}, "federation": {"cohort": 2}}
    run_in(tiny(**tables))
    assert [seen[:3] for seen in SEEN] == [(0, 0, None), (0, 1, None), (1, 0, 0), (1, 1, 0)]
    (first, second), batches, samples = SEEN[0][3:]
    assert (len(first), batches) == (samples, -(-samples // 16))
    assert not first.equal(second)
    assert first.sort().values.equal(second.sort().values)

    honest = [seen[3][0] for seen in SEEN[:2]]
    SEEN.clear()
    run_in(tiny(**tables, byzantine={"attack": "label_flip", "clients": 1}), "poisoned")
    assert sorted(seen[3][0].equal(labels) for seen, labels in zip(SEEN, honest, strict=False)) == [False, True]


@pytest.mark.release
def test_a_training_function_runs_on_a_gpu(on_both):
    on_both(training={"fit": plain})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"training": {"fit": two_arguments}}, r"function of \(model, loader, context\)"),
        ({"training": {"fit": "absent:fit"}}, "cannot be imported.*install its package"),
        ({"training": {"fit": plain, "method": "scaffold"}}, 'set training.method = "sgd"'),
        ({"training": {"fit": plain, "method": "fedbn"}}, 'set training.method = "sgd"'),
        ({"training": {"fit": plain, "method": "fedrep"}}, 'set training.method = "sgd"'),
        ({"training": {"fit": plain, "proximal": 0.1}}, "training.proximal .* acts on fedgen's training loop"),
        (
            {"training": {"fit": plain}, "privacy": {"epsilon": 5.0, "unit": "sample"}},
            "training.fit .* every sample inside your code",
        ),
        ({"training": {"fit": plain}, "model": {"label_smoothing": 0.1}}, "label_smoothing .* acts on fedgen's"),
        ({"training": {"fit": returns_the_model}}, "train the model in place"),
        ({"training": {"fit": keeps_the_model}}, r"state\['model'\] is a Sequential"),
    ],
)
def test_errors_name_their_cause(tables, message, tiny, run_in):
    with pytest.raises(fedgen.FedgenError, match=message):
        run_in(tiny(**tables))


def test_state_comes_back_as_it_was_stored():
    trees = [{"a": {0: torch.ones(2), "b": (1, 2.5, None, [b"x", True])}}, {}, {"c": torch.tensor(3)}]
    stored = write_trees(trees, {}, torch.device("cpu"))
    assert [repr(read_tree(stored, row)) for row in range(3)] == [*map(repr, trees)]
    with pytest.raises(fedgen.FedgenError, match="one shape and dtype"):
        write_trees([{"c": torch.ones(4)}, {}, {}], stored, torch.device("cpu"))


@pytest.mark.release
def test_moon_learns(tmp_path):
    assert fedgen.run(ROOT / "examples/moon.toml", tmp_path / "run").metrics["accuracy"] > 0.85


def frozen_body():
    body = nn.Sequential(nn.Flatten(), nn.Linear(64, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.Dropout())
    return nn.Sequential(body.requires_grad_(False), nn.Linear(1024, 10))


def differentiates_the_inputs(model, loader, context):
    x, y = next(iter(loader))
    SEEN.append(torch.autograd.grad(cross_entropy(model(x.requires_grad_()), y), x, allow_unused=True)[0])
    SEEN.append(model(x).equal(model(x)))


@pytest.mark.ci
def test_frozen_layers_are_not_cached_inside_a_training_function(tiny, run_in):
    SEEN.clear()
    tables = {"model": {"name": frozen_body, "frozen_dropout": False}, "federation": {"rounds": 1, "cohort": 1}}
    run_in(tiny(**tables, training={"fit": differentiates_the_inputs}))
    gradient, is_without_dropout = SEEN
    assert gradient is not None
    assert is_without_dropout


def keeps_other_types(model, loader, context):
    SEEN.append(repr(context.state))
    context.state.update(half=torch.ones(1, dtype=torch.bfloat16), array=np.arange(3)[::-1], number=np.float32(0.5))


@pytest.mark.ci
def test_the_state_holds_bfloat16_and_numpy_values(tiny, run_in):
    SEEN.clear()
    run_in(tiny(data={"clients": 5}, training={"fit": keeps_other_types}, federation={"rounds": 3}))
    assert {*SEEN} == {"{}", "{'half': tensor([1.], dtype=torch.bfloat16), 'array': array([2, 1, 0]), 'number': 0.5}"}


@pytest.mark.ci
@pytest.mark.parametrize("steps", [None, 7])
def test_batches_that_are_drawn_for_a_block_equal_those_of_single_clients(steps, tiny, run_in, monkeypatch):
    data = {"partition": {"name": "dirichlet", "alpha": 0.1}}
    experiment = tiny(data=data, training={"fit": watching, "steps": steps, "batch_size": 100, "block": 4})
    SEEN.clear()
    run_in(experiment, "shared")
    monkeypatch.setattr("fedgen.training.fit.SHARED_PASSES", 0)
    run_in(experiment, "alone")
    passes = [[each.tolist() for each in seen[3]] for seen in SEEN]
    assert passes[:8] == passes[8:]


@pytest.mark.ci
def test_batches_are_drawn_once_per_pass_and_block(tiny, run_in, monkeypatch):
    draw = Mock(wraps=draw_batches)
    monkeypatch.setattr("fedgen.training.trainer.draw_batches", draw)
    run_in(tiny(training={"fit": plain, "block": 2}))
    assert draw.call_count == 2 * 2


def slicing_fit(model, loader, context):
    dataset = loader.dataset
    for index, numbers in [(slice(2, 9, 3), [2, 5, 8]), (torch.tensor([4, 1]), [4, 1]), ([-1], [len(dataset) - 1])]:
        torch.testing.assert_close(dataset[index], [dataset[number] for number in numbers])
    torch.testing.assert_close(dataset[torch.tensor(3)], dataset[3])


@pytest.mark.ci
def test_a_slice_or_several_indices_give_a_list_of_samples(tiny, run_in):
    assert run_in(tiny(training={"fit": slicing_fit})).state == "completed"
