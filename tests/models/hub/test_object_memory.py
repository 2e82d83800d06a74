"""How often a run holds the frozen base of a Hugging Face model, and that it changes no weights that it borrows."""

import gc
import pickle
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from language_models import CORPUS, VOCABULARY, finetuning, save_language_models, word_tokenizer

import fedgen
from fedgen.basics.amounts import human_bytes
from fedgen.custom import objects
from fedgen.federation import Federation
from fedgen.machine.memory import free_heap
from fedgen.models.inspection.last_layer import LastLayer
from fedgen.server.memory_plan import object_copies
from fedgen.server.memory_plan.cluster_plan import needs_of
from fedgen.server.pools.on_ray.ray_cluster import connect
from fedgen.server.pools.on_ray.ray_workers import put_objects
from fedgen.server.pools.pool import Node
from fedgen.server.pools.worker_records import setup_of
from fedgen.server.run.deployment import Deployment
from fedgen.server.run.memory_report import plan_lines
from fedgen.server.store.pickled_objects import dumps
from fedgen.server.study.execution.cluster_capacity import _bytes_of_run

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
peft = pytest.importorskip("peft")

pytestmark = pytest.mark.needs("hub")

LORA = {"name": "lora", "rank": 1}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_language_models(tmp_path_factory.mktemp("models"))


@pytest.fixture(scope="module")
def large(folder):
    """240 MB of weights, in matrices of at most 2 % of that."""
    sizes = {"hidden_size": 768, "intermediate_size": 1536, "num_hidden_layers": 10, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(VOCABULARY), **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "large")
    word_tokenizer().save_pretrained(folder / "large")
    return folder / "large"


def load(path, has_adapters=True):
    base = transformers.AutoModelForCausalLM.from_pretrained(path)
    return peft.get_peft_model(base, peft.LoraConfig(r=1, target_modules="all-linear")) if has_adapters else base


def with_model(folder, name, **model):
    """Return one step on samples so short that their activations do not count."""
    few = finetuning(folder, "llama", {**CORPUS, "length": 2})
    return few.replace(model={"name": name, **model}, training={"batch_size": 1}, federation={"rounds": 1})


def peak_growth(work):
    def status(key):
        lines = Path("/proc/self/status").read_text().splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(key))

    gc.collect()
    free_heap()
    Path("/proc/self/clear_refs").write_text("5")
    before = status("VmRSS")
    work()
    return status("VmHWM") - before


def evaluate(model, loader, context):
    return {"score": 0.0}


@pytest.mark.release
@pytest.mark.parametrize(
    ("form", "has_adapters", "has_test_loop", "most"),
    [
        ("object", True, False, 1.3),
        ("function", False, False, 1.3),
        pytest.param("object", False, False, 1.3, marks=pytest.mark.release),
        pytest.param("function", True, False, 1.3, marks=pytest.mark.release),
        pytest.param("function", True, True, 1.3, marks=pytest.mark.release),
        pytest.param("object", True, True, 2.3, marks=pytest.mark.release),
    ],
)
def test_the_peak_of_a_serial_run(form, has_adapters, has_test_loop, most, folder, large, tmp_path):
    def run(model, out):
        experiment = with_model(folder, model, trained="all" if has_adapters else LORA)
        fedgen.run(experiment.replace(training={"evaluate": evaluate if has_test_loop else None}), tmp_path / out)

    run(load(folder / "llama", has_adapters), "imports")
    model = partial(load, large, has_adapters)
    model = model() if form == "object" else model
    if form == "object":
        assert all(weight.isfinite().all() for weight in model.parameters())  # which reads the mapped file
    assert peak_growth(partial(run, model, "run")) < most * (large / "model.safetensors").stat().st_size


def test_the_trial_for_the_head_of_a_classifier_copies_no_weights():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    base = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=8, **sizes))
    model = peft.get_peft_model(base, peft.LoraConfig(r=1, task_type="SEQ_CLS"))
    is_trained = [weight.requires_grad for weight in model.parameters()]
    addresses = set()

    def note_weight(layer, inputs):
        if isinstance(layer, torch.nn.Linear):
            addresses.add(layer.weight.data_ptr())

    with torch.nn.modules.module.register_module_forward_pre_hook(note_weight):
        head = LastLayer(torch.ones(2, 3, dtype=torch.int64))(model)
    assert head == {f"base_model.model.classifier.modules_to_save.default.{name}" for name in ("weight", "bias")}
    assert addresses
    assert addresses <= {weight.data_ptr() for weight in model.parameters()}
    assert [weight.requires_grad for weight in model.parameters()] == is_trained


@pytest.mark.ci
def test_pickling_and_unpickling_an_object_each_take_its_size_once():
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(40)))
    size = sum(weight.nbytes for weight in model.parameters())
    pickled = dumps(model)
    assert peak_growth(lambda: dumps(model)) < 1.3 * size
    assert peak_growth(lambda: pickle.loads(pickled)) < 1.3 * size


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_only_the_object_store_copies_a_pickle_that_is_sent(tiny):
    size = 100_000_000
    setup = setup_of(tiny(), (), local=True)
    setup = replace(setup, project=replace(setup.project, objects={"model": b"1" * size}))
    connection = connect(None, 1)
    try:
        assert peak_growth(lambda: put_objects(connection.ray, setup)) < 1.3 * size
    finally:
        connection.leave()


def frozen_addresses(module):
    return {weight.data_ptr() for weight in module.parameters() if not weight.requires_grad}


def hooked(model):
    model.get_input_embeddings().register_forward_hook(lambda layer, inputs, outputs: None)
    return model


def with_maximum_norm(model):
    model.get_input_embeddings().max_norm = 0.1
    return model


@pytest.mark.release(unless=["None-tables2-False", "None-tables4-False", "with_maximum_norm-tables6-False"])
@pytest.mark.parametrize(
    ("change", "tables", "is_borrowed"),
    [
        (None, {}, True),
        (None, {"model": {"metrics": [lambda outputs, y: y.float().mean(-1)]}}, True),
        (None, {"model": {"init": "xavier"}}, False),
        (None, {"training": {"evaluate": evaluate}}, False),
        (None, {"aggregation": {"rule": lambda updates, model: updates.mean(0)}}, False),
        (hooked, {}, False),
        (with_maximum_norm, {}, False),
    ],
)
def test_only_weights_that_nothing_writes_are_borrowed(change, tables, is_borrowed, folder):
    model = load(folder / "llama")
    experiment = with_model(folder, model if change is None else change(model)).replace(**tables)
    snapshot = objects.get(experiment.model.name)
    addresses = frozen_addresses(Federation(experiment).learner.model.module)
    assert addresses.isdisjoint(frozen_addresses(model))
    assert addresses == frozen_addresses(snapshot) if is_borrowed else addresses.isdisjoint(frozen_addresses(snapshot))


@pytest.mark.release(unless=["biases"])
@pytest.mark.parametrize("trained", ["all", "head", "biases", "shifts", LORA], ids=str)
def test_no_run_or_result_changes_the_object_or_its_snapshot(trained, folder, tmp_path):
    model = load(folder / "gpt", has_adapters=False)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    experiment = with_model(folder, model, trained=trained)
    with torch.no_grad():
        model.lm_head.weight.zero_()  # after `Experiment`, so that the run does not see it
    first = fedgen.run(experiment, tmp_path / "first")
    federation = Federation(experiment)
    saved = federation.to_state_dict(federation.method.initial_state(0)["model"])
    for tensor in (*first.model().state_dict().values(), *saved.values()):
        tensor.zero_()
    torch.testing.assert_close(objects.get(experiment.model.name).state_dict(), before, rtol=0, atol=0)
    assert fedgen.run(experiment, tmp_path / "second").sha256 == first.sha256


@pytest.mark.release
def test_start_weights_do_not_reach_the_snapshot(folder, tmp_path):
    trained = fedgen.run(with_model(folder, load(folder / "gpt", has_adapters=False)), tmp_path / "trained")
    model = load(folder / "gpt", has_adapters=False)
    experiment = with_model(folder, model, trained=LORA, weights=str(trained.folder))
    fedgen.run(experiment, tmp_path / "run")
    torch.testing.assert_close(objects.get(experiment.model.name).state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.release
def test_plans_count_the_copies_of_an_object_and_a_large_one_gets_a_note(folder, monkeypatch):
    def plan(name, **training):
        experiment = with_model(folder, name).replace(runtime={"backend": "ray"}, training=training)
        federation, nodes = Federation(experiment), [Node("", "", 1, 0, 0)]
        needs = needs_of(federation, federation.method.initial_state(0), 0, nodes)
        notes = [note for note in Deployment().notes(federation) if "model.name is an object" in note]
        return torch.tensor([needs.per_worker, needs.per_node, _bytes_of_run(experiment, nodes)[0], len(notes)])

    model = load(folder / "llama")
    size = sum(weight.nbytes for weight in model.parameters())
    of_function = plan(partial(load, folder / "llama"))
    assert (plan(model) - of_function).tolist() == [size, size, 3 * size, 0]
    on_ray = Federation(with_model(folder, model).replace(runtime={"backend": "ray"}))
    assert f"{human_bytes(3 * size)} on the head" in plan_lines(on_ray, Deployment())[-1]
    monkeypatch.setattr(object_copies, "LARGE_OBJECT_BYTES", size - 1)
    assert (plan(model, evaluate=evaluate) - of_function).tolist() == [2 * size, size, 4 * size, 1]
