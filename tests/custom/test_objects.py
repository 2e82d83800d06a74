"""Python objects in an experiment: modules, data sets and closures, their identity, and `Result.model`."""

import copy
import gc
import os
import pickle
import runpy
import subprocess
import sys
import threading
from collections import namedtuple
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset, Subset, TensorDataset

from fedgen import Experiment, Result, SettingError, export, resume, run, sweep
from fedgen.custom import objects
from fedgen.custom.module_copy import describe_dropped_hooks
from fedgen.models.shared_weights import SharedWeights
from fedgen.server.pools.local import process_pool
from fedgen.server.report.page import write_report
from fedgen.server.store.pickled_objects import dumps, pickle_objects


def samples(seed=0, size=60):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x * torch.tensor([1.0, 10, 100, 0.1]) + 5, (x[:, 0] + x[:, 3] > 0).long())


def network(seed=0, activation=nn.Tanh):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(4, 5), activation(), nn.Linear(5, 2))


def experiment(model=None, dataset=None, rounds=2, **tables):
    data = {"clients": 3, "partition": "iid", "standardise": True, **tables.pop("data", {})}
    return Experiment(
        data={"dataset": dataset or {"train": samples(), "test": samples(1)}, **data},
        model=model or network(),
        federation={"rounds": rounds, "cohort": 1.0},
        tracking={"report": False},
        **{"runtime": {"backend": "serial"}, **tables},
    )


def scaled_mean(factor):
    return lambda updates, f: factor * updates.mean(0)


def same_weights(first, second):
    return all(map(torch.equal, first.state_dict().values(), second.state_dict().values(), strict=True))


class Computed(Dataset):
    def __init__(self, data):
        self.data, self.read = data, []

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        self.read.append(index)
        return self.data[index]


class WithClosure(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()
        self.call = lambda x: self.layers(x)

    def forward(self, x):
        return self.call(x)


@pytest.mark.ci
def test_a_module_trains_from_its_weights_as_in_plain_torch(tmp_path):
    net, data = network(), samples()
    settings = {"data": {"clients": 1, "validation": 0.0, "standardise": False}}
    training = {"batch_size": 60, "optimizer": {"lr": 0.001}}
    given = experiment(net, {"train": data, "test": samples(1)}, training=training, **settings)
    optimizer = torch.optim.SGD(net.parameters(), 0.001)
    for _ in range(2):  # after the experiment has taken its copy
        optimizer.zero_grad()
        functional.cross_entropy(net(data.tensors[0]), data.tensors[1]).backward()
        optimizer.step()
    torch.testing.assert_close(run(given, tmp_path).model().state_dict(), net.state_dict())


def class_around(net):
    class Around(nn.Sequential):
        def __init__(self):
            super().__init__(net)

    return Around


@pytest.mark.ci
@pytest.mark.parametrize(
    "form", [lambda net: net, lambda net: lambda: nn.Sequential(net), class_around], ids=["instance", "lambda", "class"]
)
def test_the_users_objects_are_not_changed(form, tmp_path):
    net, data = nn.Sequential(nn.BatchNorm1d(4), network()).eval(), samples()
    net(data.tensors[0]).sum().backward()
    before, gradients = copy.deepcopy(net), [each.grad.clone() for each in net.parameters()]
    result = run(experiment(form(net), {"train": data, "test": data}), tmp_path)
    assert not same_weights(result.model(), net)
    assert same_weights(net, before)
    assert not any(part.training for part in net.modules())
    assert all(torch.equal(each.grad, old) for each, old in zip(net.parameters(), gradients, strict=True))
    assert torch.equal(data.tensors[0], samples().tensors[0])


@pytest.mark.ci
def test_a_closure_in_a_module_uses_the_layers_of_the_copy(tmp_path):
    given = [experiment(each, training={"engine": "sequential"}) for each in (WithClosure(), network())]
    assert run(given[0], tmp_path / "a").sha256 == run(given[1], tmp_path / "b").sha256


@pytest.mark.ci
def test_a_hook_on_a_gradient_is_copied(tmp_path):
    net = network()
    net[0].weight.register_hook(torch.zeros_like)
    assert torch.equal(run(experiment(net), tmp_path).model()[0].weight, net[0].weight)


def test_a_pickled_hook_on_a_gradient_refers_to_its_new_module():
    net = nn.Linear(1, 1)
    net.weight.register_hook(lambda gradient: gradient * net.weight.detach())
    net.weight.label = "kept"
    copy = pickle.loads(dumps(net))
    nn.init.constant_(copy.weight, 3)
    copy(torch.tensor([2.0])).backward()
    assert (copy.weight.grad.item(), copy.weight.label) == (6, "kept")


@pytest.mark.release
def test_a_study_keeps_a_hook_on_a_gradient(tmp_path):
    net = network()
    net[0].weight.register_hook(torch.zeros_like)
    study = sweep(experiment(net), out=tmp_path / "study", grid={"model.name": [net, lambda: net]}, runs_at_once=1)
    assert {Result.open(each.folder).sha256 for each in study.runs} == {run(experiment(net), tmp_path / "run").sha256}


def hooked():
    net = network()
    net[0].weight.register_post_accumulate_grad_hook(lambda weight: None)
    return net


@pytest.mark.ci
def test_a_run_warns_of_the_hooks_of_a_module_that_a_function_reuses(tmp_path):
    net = hooked()
    assert any("register_hook" in warning for warning in run(experiment(lambda: net, rounds=1), tmp_path).warnings)


def test_a_module_that_a_study_pickles_names_its_dropped_hooks():
    assert "'0.weight'" in describe_dropped_hooks(pickle.loads(dumps(hooked())))


def test_copies_with_shared_weights_name_their_dropped_hooks():
    shared = SharedWeights(hooked, seed=0)  # as for a function that returns a Hugging Face model
    assert "'0.weight'" in describe_dropped_hooks(shared.copy(torch.device("cpu"), torch.float32, changing=()))


@pytest.mark.ci
def test_a_hook_that_is_not_copied_gives_a_warning(tmp_path):
    with pytest.warns(UserWarning, match=r"'0\.weight'.*register_hook"):
        experiment(hooked())
    assert any("register_hook" in warning for warning in run(experiment(hooked), tmp_path).warnings)


@pytest.mark.ci
def test_the_model_takes_raw_inputs(tmp_path):
    result = run(experiment(WithClosure(), rounds=5), tmp_path)
    x, y = samples(1).tensors
    for model, metrics in ((result.model(), result.metrics), (result.model(best=True), result.best.metrics)):
        assert type(model) is WithClosure
        assert not model.training
        assert functional.cross_entropy(model(x), y).item() == pytest.approx(metrics["loss"], rel=1e-5)
        assert torch.equal(model(x=x), model(x))


@pytest.mark.ci
def test_the_model_of_a_client(tmp_path):
    result = run(experiment(training={"method": "ditto"}), tmp_path)
    x = samples(1).tensors[0]
    assert not same_weights(result.model(client=1), result.model())
    expected = torch.from_numpy(result.predict(x, client=1).probabilities)
    torch.testing.assert_close(result.model(client=1)(x).softmax(1), expected)


@pytest.mark.release
def test_the_model_of_a_custom_task_also_without_the_objects(tmp_path):
    x, y = samples(1).tensors
    given = Experiment(
        data={
            "train": {"north": samples(), "south": samples(2)},
            "test": samples(1),
            "collate": lambda s: [*zip(*s, strict=True)],
        },
        model=network(),
        training={
            "compute_loss": lambda model, b: functional.cross_entropy(model(torch.stack(b[0])), torch.stack(b[1])),
            "method": "ditto",
        },
        federation={"rounds": 1, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    result = run(given, tmp_path)
    assert functional.cross_entropy(result.model()(x), y).item() == pytest.approx(result.metrics["loss"], rel=1e-5)
    common, own = result.model(), result.model(client="south")
    assert not same_weights(own, common)
    del given, result
    gc.collect()
    assert same_weights(Result.open(tmp_path).model(like=network(1)), common)
    assert same_weights(Result.open(tmp_path).model(like=network(1), client="south"), own)


@pytest.mark.ci
def test_closures_work_as_every_kind_of_function(tmp_path):
    def fit(model, loader, context):
        optimizer = context.optimizer(model)
        for x, y in loader:
            optimizer.zero_grad()
            functional.cross_entropy(model(x), y).backward()
            optimizer.step()

    model = {"name": partial(network, 0), "metrics": [lambda outputs, y: (outputs.argmax(1) == y).float(), "accuracy"]}
    tables = {"aggregation": {"rule": scaled_mean(1.0)}, "byzantine": {"attack": lambda h: h.mean(0), "clients": 1}}
    given = experiment(model, lambda: (samples(), samples(1)), training={"fit": fit}, **tables)
    result = run(given, tmp_path)
    assert result.metrics[given.model.metrics[0]] == pytest.approx(result.metrics["accuracy"])


@pytest.mark.ci
def test_resume_takes_equal_objects_and_refuses_others(tmp_path):
    def given(factor=1.0, **changes):
        return experiment(aggregation={"rule": scaled_mean(factor)}, **changes)

    whole = run(given(rounds=3), tmp_path / "whole").sha256
    folder = run(given(), tmp_path / "run").folder
    gc.collect()
    with pytest.raises(SettingError, match=r"model\.name .*fedgen\.resume\(.*, experiment=experiment\)"):
        resume(folder, rounds=3)
    for key, other in {
        "model.name": given(model=network(seed=1)),
        "model.name =": given(model=network(activation=nn.ReLU)),
        "data.dataset.name": given(dataset={"train": samples(2), "test": samples(1)}),
        "aggregation.rule: factor": given(factor=0.5),
        "training.epochs": given(training={"epochs": 3}),
    }.items():
        with pytest.raises(SettingError, match=key):
            resume(folder, experiment=other)
    assert resume(folder, experiment=given(model=network().eval(), rounds=3)).sha256 == whole


def test_a_variable_that_changes_before_the_run_is_refused(tmp_path):
    factor = 1.0
    given = experiment(aggregation={"rule": lambda updates, f: factor * updates.mean(0)})
    factor = 2.0
    with pytest.raises(SettingError, match=r"aggregation\.rule\.name .* has changed"):
        run(given, tmp_path)


@pytest.mark.ci
def test_a_folder_opens_without_its_objects_and_has_no_pickles(tmp_path):
    x = samples().tensors[0]
    expected = run(experiment(partial(network, 3)), tmp_path).model()(x)
    gc.collect()
    write_report(tmp_path)
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and path.read_bytes()[:2] == b"\x80\x05"]
    result = Result.open(tmp_path)
    assert torch.equal(result.model(like=network())(x), expected)
    with pytest.raises(SettingError, match="like="):
        result.model()
    for other in (nn.Linear(4, 2), nn.Sequential(*network(), nn.Linear(2, 2))):
        with pytest.raises(SettingError, match="weight"):
            result.model(like=other)


@pytest.mark.release
def test_few_samples_identify_data_and_each_experiment_keeps_its_own(tmp_path):
    sets = [Computed(samples()) for _ in range(100)]
    Experiment(data=sets)
    assert sum(len(each.read) for each in sets) <= 24
    changed = samples()
    changed.tensors[0][1] += 1  # which is not among the samples that are read
    first, second = (experiment(dataset=Computed(each)) for each in (samples(), changed))
    assert first.identity == second.identity
    losses = [run(each, tmp_path / name).metrics["loss"] for each, name in ((first, "first"), (second, "second"))]
    assert losses[0] != losses[1]
    with pytest.raises(SettingError, match="has changed"):
        resume(tmp_path / "first", experiment=second)
    study = sweep(first, out=tmp_path / "study", grid={"data.dataset": [Computed(samples()), Computed(changed)]})
    assert [each.metrics["loss"] for each in study.runs] == losses


@pytest.mark.ci
def test_objects_are_freed_with_their_experiment():
    reference = experiment(network(seed=77)).model.name
    gc.collect()
    assert objects.lookup(reference) is None


@pytest.mark.ci
def test_a_folder_is_exported_while_the_script_has_the_unchanged_module(tmp_path):
    module = nn.Linear(4, 2)
    run(experiment(module), tmp_path / "run")
    gc.collect()
    export(tmp_path / "run", tmp_path / "exported")
    assert (tmp_path / "exported" / "model.safetensors").exists()
    nn.init.zeros_(module.weight)
    gc.collect()
    with pytest.raises(SettingError, match="Python object"):
        export(tmp_path / "run", tmp_path / "changed")


def test_slices_of_a_tensor_are_sent_without_the_rest():
    x = torch.zeros(1000, 100)
    given = Experiment(data=[TensorDataset(part) for part in x.split(10)])
    (sent,) = pickle_objects([given]).values()
    assert len(sent) < 1.5 * x.nbytes
    assert len(pickle.loads(sent)[0]) == 100


def test_an_object_that_cannot_be_sent_is_named():
    data = Computed(samples())
    data.lock = threading.Lock()
    with pytest.raises(SettingError, match=r"data\.dataset\.name .*serial"):
        pickle_objects([experiment(dataset=data)])


@pytest.mark.parametrize(
    ("tables", "line"),
    [
        ({"data": {"clients": [Subset(samples(), [0])]}}, '"train": '),
        ({"training": {"optimizer": torch.optim.Adam(network().parameters(), 0.5)}}, "Adam.parameters, lr=0.5"),
    ],
)
def test_a_refusal_shows_the_line_to_write(tables, line):
    with pytest.raises(SettingError, match=line):
        Experiment(**tables)


@pytest.mark.ci
@pytest.mark.parametrize(
    "backend",
    [pytest.param("ray", marks=pytest.mark.needs("ray")), pytest.param("processes", marks=pytest.mark.release)],
)
def test_objects_reach_workers(backend, tmp_path, monkeypatch):
    monkeypatch.setattr(process_pool, "can_fork", lambda threads: False)
    model = {"name": network(), "loss": nn.CrossEntropyLoss(torch.tensor([1.0, 2.0]))}
    given = experiment(
        model, training={"block": 1, "fit": lambda model, loader, context: model[0].bias.data.add_(1)[0]}
    )
    apart = given.replace(runtime={"backend": backend, "workers": 1})
    assert run(apart, tmp_path / "apart").sha256 == run(given, tmp_path / "serial").sha256


@pytest.mark.release
def test_a_sweep_varies_objects(tmp_path):
    study = sweep(experiment(), out=tmp_path / "study", grid={"model.name": [network(1), network(2)]}, runs_at_once=1)
    alone = {run(experiment(network(seed)), tmp_path / str(seed)).sha256 for seed in (1, 2)}
    assert {Result.open(each.folder).sha256 for each in study.runs} == alone


SCRIPT = """
import torch, fedgen
class Net(torch.nn.Module):
    kinds = {"a", "b", "c"}
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.LSTM(4, 2)
    def forward(self, x):
        return self.layer(x)[0] * SCALE if "a" in {"a", "b", "c"} else super().forward(x)
SCALE = 2
torch.manual_seed(0)
net, data = Net(), torch.utils.data.TensorDataset(torch.randn(9, 4), torch.arange(9))
def identity():
    return fedgen.Experiment(data=data, model=net, aggregation={"rule": lambda u, f: SCALE * u[0]}).identity
first = identity()
net.eval()(data[:][0]).sum().backward()
assert identity() == first
SCALE = 3
assert identity() != first
print(first)
"""


@pytest.mark.ci
def test_the_identity_is_the_same_in_another_process(tmp_path, capsys):
    (tmp_path / "script.py").write_text(SCRIPT)
    with torch.random.fork_rng(devices=[]):
        runpy.run_path(str(tmp_path / "script.py"), run_name="__main__")
    other = subprocess.check_output([sys.executable, "-c", f"\n{SCRIPT}"], env={**os.environ, "PYTHONHASHSEED": "1"})
    assert other.decode() == capsys.readouterr().out


@pytest.mark.ci
@pytest.mark.parametrize(
    "training", [{}, {"compute_loss": lambda net, xy: functional.cross_entropy(net(xy[0]), xy[1])}]
)
def test_a_lazy_module_needs_one_pass_first(training, tmp_path):
    net = nn.Sequential(nn.LazyLinear(2))
    tables = {"training": training, "data": {"standardise": False}}
    with pytest.raises(SettingError, match=r"lazy layer.*'0\.weight'.*model\(inputs\)"):
        run(experiment(net, **tables), tmp_path / "lazy")
    net(samples().tensors[0])
    assert run(experiment(net, **tables), tmp_path / "initialised").state == "completed"


@pytest.mark.ci
@pytest.mark.parametrize("optimizer", ["adam", torch.optim.Adagrad])
def test_sparse_gradients_train_like_dense_ones(optimizer, tmp_path):
    ids = torch.arange(120).reshape(40, 3) % 11
    training = {"compute_loss": lambda net, batch: net(batch).square().mean(), "optimizer": optimizer}
    weights = []
    for sparse in (False, True):
        net = nn.Embedding.from_pretrained(torch.linspace(-1, 1, 24).reshape(12, 2), freeze=False, sparse=sparse)
        embedding = experiment(net, {"train": ids}, training=training, data={"standardise": False})
        weights.append(run(embedding, tmp_path / str(sparse)).model().weight)
    torch.testing.assert_close(*weights)


def test_a_named_tuple_is_a_setting_like_any_tuple():
    betas = namedtuple("Betas", "first second")(0.5, 0.9)
    named, plain = (
        Experiment(training={"optimizer": {"name": torch.optim.Adam, "betas": each}}) for each in (betas, (0.5, 0.9))
    )
    assert named.identity == plain.identity


LARGE = torch.arange(1 << 20, dtype=torch.float32)


@pytest.mark.ci
@pytest.mark.parametrize(
    "tensor",
    [
        LARGE,
        LARGE.bfloat16().view(2, -1),
        LARGE[3:],
        LARGE.view(1024, 1024).T,
        LARGE.view(1024, 1024, 1, 1).to(memory_format=torch.channels_last),
        LARGE.clone().requires_grad_(),
        torch.nn.Parameter(LARGE),
    ],
    ids=["plain", "bfloat16", "slice", "transposed", "channels_last", "with_gradient", "parameter"],
)
def test_a_large_tensor_arrives_as_it_was_and_only_once(tensor: torch.Tensor) -> None:
    first, second = pickle.loads(dumps([tensor, tensor]))
    assert first is second
    assert torch.equal(first, tensor)
    assert (type(first), first.dtype, first.stride()) == (type(tensor), tensor.dtype, tensor.stride())
    assert first.requires_grad == tensor.requires_grad
    assert first.data_ptr() % 64 == 0
