"""Pretrained models are loaded once, probed once and saved piece by piece; their memory is planned without weights."""

import json
import pickle
import re
import shutil
import subprocess
import sys
import tomllib
import weakref
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pretended
import pytest
import torch
from safetensors.torch import load_file, save_file
from saved_models import save_models
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from tracer import Tracer

from fedgen import Experiment, Observer, RoundRecord, run
from fedgen.clients.project.snapshot import ProjectSnapshot
from fedgen.clients.worker import Worker, WorkerSetup
from fedgen.data.hub_models import without_loading_large_models
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.model import model_setup
from fedgen.federation.notes.step_memory import MemoryPlan, memory_plan
from fedgen.federation.trials import engine_choice
from fedgen.models.hub import pretrained
from fedgen.models.hub.task_modules import LanguageModel, Outputs
from fedgen.models.weights_on_demand import SavedModel
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.run.trained.trained_model import trained_model
from fedgen.server.store.checkpoint import load_newest

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")

LLAMA_7B = {
    "vocab_size": 32_000,
    "hidden_size": 4096,
    "intermediate_size": 11_008,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "max_position_embeddings": 4096,
}
LORA = {"name": "lora", "rank": 2}
SPSA = {"method": "spsa", "steps": None}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Those of `save_models`, a small Llama in bfloat16, the configuration of one of 7 billion, and a ResNet."""
    folder = save_models(tmp_path_factory.mktemp("large"))
    (folder / "corpus.csv").write_text("\n".join(["text", *["the cat sat at the end of the dog " * 40] * 40]))
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "gpt")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 4, "num_attention_heads": 2}
    small = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(tokenizer), **sizes))
    small.to(torch.bfloat16).save_pretrained(folder / "llama")
    transformers.LlamaConfig(**LLAMA_7B).save_pretrained(folder / "llama-7b")
    for name in ("llama", "llama-7b"):
        tokenizer.save_pretrained(folder / name)
    resnet = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], layer_type="basic")
    transformers.ResNetModel(resnet).save_pretrained(folder / "resnet")
    (folder / "resnet" / "preprocessor_config.json").write_text(json.dumps({"size": 8}))
    return folder


def experiment(folder: Path, data: Any, model: dict[str, Any], **training: Any) -> Experiment:
    return Experiment(
        data={"dataset": data, "clients": 2, "partition": "iid"},
        model={**model, "name": str(folder / model["name"])},
        training={"steps": 2, "batch_size": 4, **training},
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


def writer(folder: Path, length: int = 16, training: dict[str, Any] | None = None, **model: Any) -> Experiment:
    """Of a language model, by default the small Llama."""
    data = {
        "name": "corpus",
        "train": "corpus.csv",
        "test": "corpus.csv" if length > 16 else "texts.csv",
        "length": length,
    }
    chosen = {"name": "llama", "loss": "token_cross_entropy", "metrics": [], **model}
    return experiment(folder, data, chosen, **(training or {}))


def classifier(folder: Path, training: dict[str, Any] | None = None, **model: Any) -> Experiment:
    data = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "label": "three", "length": 16}
    return experiment(folder, data, {"name": "distilbert", **model}, **(training or {}))


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each forward pass of a pretrained module, whether it had real weights. All models count as large."""
    seen: list[bool] = []
    forwards: dict[type, Any] = {kind: kind.forward for kind in (Outputs, LanguageModel)}

    def counted(module: torch.nn.Module, ids: Tensor) -> Any:
        seen.append(not isinstance(next(module.parameters()), torch._subclasses.FakeTensor))
        return forwards[Outputs if isinstance(module, Outputs) else LanguageModel](module, ids)

    for kind in forwards:
        monkeypatch.setattr(kind, "forward", counted)
    monkeypatch.setattr(model_setup, "LARGE_MODEL_PARAMETERS", 0)
    monkeypatch.setattr(engine_choice, "LARGE_MODEL_PARAMETERS", 0)
    monkeypatch.setattr(engine_choice, "LOCKSTEP_SIZE", 0)
    return seen


@pytest.fixture
def loads(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The options of each call of `from_pretrained` for a language model."""
    seen: list[dict[str, Any]] = []
    load = transformers.AutoModelForCausalLM.from_pretrained

    def counted(folder: str, **options: Any) -> Any:
        seen.append(options)
        return load(folder, **options)

    monkeypatch.setattr(transformers.AutoModelForCausalLM, "from_pretrained", counted)
    return seen


@pytest.mark.ci
def test_no_code_and_no_kernel_is_loaded(folder: Path, loads: list[dict[str, Any]], tmp_path: Path) -> None:
    module: Any = Federation(writer(folder)).learner.model.module
    assert not module.model.use_kernels
    assert [options["trust_remote_code"] for options in loads] == [False]
    (tmp_path / "own.py").write_text("raise AssertionError('the code of a model was run')")
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}))
    with pytest.raises(SettingError, match="custom code"):
        pretrained.from_folder("AutoConfig", str(tmp_path))


@pytest.mark.release
def test_a_gpu_trains_with_dropout_and_batch_statistics(folder: Path, gpu: torch.device) -> None:
    model = Federation(classifier(folder, {"device": "cuda"})).learner.model
    assert all(part.training for part in model.scratch.modules())
    federation = Federation(experiment(folder, "digits", {"name": "resnet"}, device="cuda"))
    start = federation.method.initial_state(0)["model"]
    (row,) = federation.learner.trainer.train(federation.block(torch.arange(1), start, {}, 0)).rows
    statistics = federation.learner.model.layout.statistics_slice
    assert (row[statistics] != start[statistics]).all()


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["all", LORA])
def test_the_model_is_loaded_once_and_probed_in_two_passes(
    trained: Any, folder: Path, passes: list[bool], loads: list[dict[str, Any]]
) -> None:
    Federation(writer(folder, trained=trained))
    assert (len(loads), len(passes)) == (1, 2)


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["head", LORA])
def test_a_worker_takes_the_findings_of_the_coordinator(trained: Any, folder: Path, passes: list[bool]) -> None:
    coordinator = Federation(classifier(folder, trained=trained))
    probe = pickle.loads(pickle.dumps(coordinator.probe))
    passes.clear()
    worker = Worker()
    assert not worker.start(WorkerSetup(coordinator.experiment, ProjectSnapshot(), probe=probe)).failure
    assert bool(probe.frozen.calls) == (trained == "head")
    assert len(passes) <= 3 * bool(probe.frozen.calls), "two samples name the file of cached outputs"
    rows = [
        each.learner.trainer.train(each.block(torch.arange(2), each.method.initial_state(0)["model"], {}, 0)).rows
        for each in (coordinator, worker.federation)
    ]
    assert torch.equal(*rows)


@pytest.fixture
def tracer(monkeypatch: pytest.MonkeyPatch) -> Tracer:
    """transformers builds its models on the meta device, which the mock GPU must not take for itself."""
    load = pretrained.from_folder

    def outside(*arguments: Any, **options: Any) -> Any:
        with _disable_current_modes():
            return load(*arguments, **options)

    monkeypatch.setattr(pretrained, "from_folder", outside)
    return Tracer()


@pytest.mark.ci
def test_the_gpu_holds_one_copy_of_the_weights(folder: Path, tracer: Tracer) -> None:
    with tracer:
        federation = Federation(writer(folder, training={"device": "cuda", **SPSA}))
        model = federation.learner.model
        samples_bytes = tracer.allocated.total()
        with tracer.counting() as counts:
            row = model.initial(federation.streams, 0, out=model.working_row)
            model.check_views()
    assert row.device == pretended.GPU
    assert counts.peak - samples_bytes < 1.05 * row.nbytes


@pytest.mark.ci
def test_training_does_not_change_the_initial_model(folder: Path) -> None:
    federation = Federation(writer(folder, trained=LORA))
    start = federation.method.initial_state(0)["model"]
    (row,) = federation.learner.trainer.train(federation.block(torch.arange(1), start, {}, 0)).rows
    assert not torch.equal(row, start)
    assert torch.equal(federation.method.initial_state(0)["model"], start)


@pytest.mark.ci
def test_a_coordinator_of_gpu_workers_never_loads_a_huge_model(
    folder: Path, passes: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = Federation(classifier(folder, trained=LORA)).method.initial_state(0)["model"]
    passes.clear()
    monkeypatch.setattr(model_setup, "HUGE_MODEL_PARAMETERS", 0)
    monkeypatch.setattr(SavedModel, "module", property(lambda model: pytest.fail("the weights were loaded")))
    on_ray = classifier(folder, {"device": "cuda"}, trained=LORA).replace(runtime={"backend": "ray"})
    assert torch.equal(check_federation(on_ray, begins=True).method.initial_state(0)["model"], expected)
    assert passes
    assert not any(passes)


@pytest.mark.ci
def test_a_probed_model_frees_its_weights(folder: Path) -> None:
    model = Federation(writer(folder, trained=LORA)).learner.model
    weights = [weakref.ref(weight) for weight in model.module.parameters()]
    model.release()
    assert not any(weight() is not None for weight in weights)
    assert all(weight.untyped_storage().nbytes() == 4 for weight in model.skeleton.parameters())


PEAK = """
import re, sys, pickle
import transformers.models.gpt2.modeling_gpt2
from fedgen.machine.linux import resident_bytes
from fedgen.federation import Federation

small, large = pickle.load(sys.stdin.buffer)
Federation(small)  # which imports the rest
before = resident_bytes()
model = Federation(large).learner.model
peak = 1024 * int(re.search(r'VmHWM:\\s*(\\d+)', open('/proc/self/status').read())[1])  # ru_maxrss is inherited
print((peak - before) / (4 * model.layout.size))
"""


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="pages of mapped files are given back on Linux")
def test_gpt2_peaks_below_one_and_a_half_times_its_weights(folder: Path, tmp_path: Path) -> None:
    configuration = transformers.GPT2Config(n_layer=3)  # 61 million parameters, of which one tensor has 39
    with torch.device("meta"):
        empty = transformers.GPT2LMHeadModel(configuration)
    weights = {name: torch.zeros(weight.shape) for name, weight in empty.named_parameters()}
    shutil.copytree(folder / "gpt", tmp_path / "gpt2")
    configuration.save_pretrained(tmp_path / "gpt2")
    save_file(weights, tmp_path / "gpt2" / "model.safetensors")
    experiments = [writer(folder, 4, SPSA, name=name) for name in ("gpt", tmp_path / "gpt2")]
    done = subprocess.run(
        [sys.executable, "-c", PEAK], input=pickle.dumps(experiments), capture_output=True, check=True
    )
    assert float(done.stdout) < 1.5


@pytest.mark.release
@pytest.mark.parametrize("make", [writer, classifier])
def test_frozen_weights_in_bfloat16_learn_alike_and_are_saved_exactly(make: Any, folder: Path, tmp_path: Path) -> None:
    lora = {**LORA, "patterns": ["*v_*"]}
    exact, halved = (make(folder, trained=lora, frozen_dtype=dtype) for dtype in ("float32", "bfloat16"))
    for weight in Federation(halved).learner.model.module.parameters():
        assert weight.dtype == (torch.float32 if weight.requires_grad or weight.dim() < 2 else torch.bfloat16)
    results = [run(exact, tmp_path / "exact"), run(halved, tmp_path / "halved")]
    assert results[0].sha256 != results[1].sha256
    assert results[1].metrics["loss"] == pytest.approx(results[0].metrics["loss"], rel=0.01)
    files = [load_file(result.folder / "model.safetensors") for result in results]
    keys = [name for name in files[0] if "k_" in name or "embed" in name]
    assert keys
    assert all(torch.equal(files[0][name], files[1][name]) for name in keys)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["llama", "gpt"])
def test_checkpointed_activations_and_micro_batches_give_the_same_model(name: str, folder: Path) -> None:
    def row(**training: Any) -> Tensor:
        federation = Federation(writer(folder, training={"optimizer": "sgd", **training}, name=name, trained=LORA))
        block = federation.block(torch.arange(1), federation.method.initial_state(0)["model"], {}, 0)
        return federation.learner.trainer.train(block).rows

    plain = row()
    torch.testing.assert_close(row(checkpoint_activations=True), plain)
    if name == "llama":  # which has no dropout
        torch.testing.assert_close(row(checkpoint_activations=True, micro_batch_size=1), plain)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("trained", [LORA, "subspace", "biases"])
@pytest.mark.parametrize("name", ["llama", "gpt"])
def test_the_merged_model_computes_what_was_trained(name: str, trained: Any, folder: Path) -> None:
    federation = Federation(writer(folder, name=name, trained=trained))
    model = federation.learner.model
    row = federation.method.initial_state(0)["model"] + 0.02 * torch.randn(model.layout.size)
    merged = transformers.AutoModelForCausalLM.from_pretrained(folder / name, dtype=torch.float32)
    merged.load_state_dict(model.state_dict(row))
    x = federation.dataset.x[:2]
    model.module.eval()
    with torch.no_grad():
        torch.testing.assert_close(merged(x).logits, model.forward(model.layout.view(row), x), rtol=1e-4, atol=1e-5)


@pytest.mark.release
def test_the_trained_part_alone_is_saved_on_request_and_every_reader_takes_it(folder: Path, tmp_path: Path) -> None:
    merged = run(classifier(folder, trained=LORA), tmp_path / "merged")
    alone = run(classifier(folder, trained=LORA, save_trained_only=True), tmp_path / "alone")
    layout = Federation(classifier(folder, trained=LORA)).learner.model.layout
    loaded = load_newest(alone.folder)
    assert loaded is not None
    row = loaded[0].state["model"]
    assert torch.equal(layout.flatten(load_file(alone.folder / "model.safetensors")), row)
    assert load_file(alone.folder / "best.safetensors").keys() == layout.shapes.keys()
    for best in (False, True):
        states = [trained_model(result.folder, best=best).module.state_dict() for result in (merged, alone)]
        torch.testing.assert_close(*states, rtol=0, atol=0)
    weights = str(alone.folder / "model.safetensors")
    assert torch.equal(
        Federation(classifier(folder, trained=LORA, weights=weights)).method.initial_state(0)["model"], row
    )
    with pytest.raises(SettingError, match=r"set model\.trained"):
        Federation(classifier(folder, weights=weights))


@pytest.mark.release
def test_during_the_rounds_only_trained_weights_are_written(folder: Path, tmp_path: Path) -> None:
    seen = []

    class Watching(Observer):
        def round(self, record: RoundRecord) -> None:
            if record.round:
                seen.append((tmp_path / "best.safetensors").exists())
                assert trained_model(tmp_path, best=True).module.state_dict(), "from the checkpoint"

    chosen = classifier(folder, trained=LORA).replace(runtime={"checkpoint_every": 1}, federation={"rounds": 3})
    run(chosen, tmp_path, observers=[Watching()])
    assert seen == [False, False]
    assert load_file(tmp_path / "best.safetensors").keys() == load_file(tmp_path / "model.safetensors").keys()
    loaded = load_newest(tmp_path)
    assert loaded is not None
    size = Federation(chosen).learner.model.layout.size
    assert [tensor.numel() for tensor in (*loaded[0].state.values(), *loaded[0].best.values())] == [size, size]


def plan_of(federation: Federation) -> MemoryPlan:
    plan = memory_plan(federation)
    assert plan is not None
    assert plan.step_bytes
    assert plan.evaluation_bytes
    return plan


@pytest.mark.release
def test_the_plan_bounds_what_the_mock_gpu_allocates_in_a_step(folder: Path, tracer: Tracer) -> None:
    chosen = writer(folder, training={"device": "cuda", "block": 2, "checkpoint_activations": True}, trained=LORA)
    plan = plan_of(Federation(chosen, on_host=True))
    with tracer:
        federation = Federation(chosen)
        samples_bytes = tracer.allocated.total()
        with tracer.counting() as counts:
            block = federation.block(torch.arange(2), federation.method.initial_state(0)["model"], {}, 0)
            federation.learner.trainer.train(block)
    planned = replace(plan, evaluation_bytes=0).peak_bytes
    assert 0.95 * planned < counts.peak - samples_bytes < 1.05 * planned


@pytest.fixture
def llama_7b(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """Arguments of `writer` for it; loading weights fails."""
    monkeypatch.setattr(SavedModel, "module", property(lambda model: pytest.fail("the weights were loaded")))
    with without_loading_large_models():
        yield {"name": "llama-7b", "length": 512}


@pytest.mark.release
def test_lora_of_rank_16_on_7_billion_parameters_fits_24_gb(folder: Path, llama_7b: dict[str, Any]) -> None:
    training = {"device": "cuda", "checkpoint_activations": True}
    chosen = writer(folder, training=training, trained={**LORA, "rank": 16}, frozen_dtype="bfloat16", **llama_7b)
    federation = check_federation(chosen.replace(runtime={"backend": "ray"}), begins=True)
    plan = plan_of(federation)
    assert plan.frozen_bytes > 13e9
    assert plan.peak_bytes < 22e9, "and 2 GB are left for CUDA itself"
    state = federation.method.initial_state(0)
    assert sum(map(Tensor.numel, state.values())) == plan.trained_weights < 0.03 * plan.frozen_weights


@pytest.mark.release
def test_check_shows_that_spsa_on_7_billion_parameters_fits_40_gb(
    folder: Path, llama_7b: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    chosen = writer(folder, training={"device": "cuda", **SPSA}, **llama_7b).replace(runtime={"backend": "ray"})
    (tmp_path / "spsa.toml").write_text(dump(chosen))
    assert main(["run", str(tmp_path / "spsa.toml"), "--check"]) == 0
    printed = capsys.readouterr()
    assert tomllib.loads(printed.out)["training"]["engine"] == "sequential"
    sizes = dict(re.findall(r"^#   (.+?) +([\d.]+) GB", printed.out, re.MULTILINE))
    assert float(sizes["trained weights"]) == 27.0
    assert 27.0 < float(sizes["peak"]) < 38.0
    assert "only its configuration was checked" in printed.err
