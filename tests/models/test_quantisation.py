"""`model.quantisation` and quantised folders, against peft with bitsandbytes."""

import json
import re
import shutil

import pytest
import torch
from killed import rewind_to_half
from language_models import CHAT, CORPUS, TEXTS, WORDS, finetuning, save_language_models, word_tokenizer
from messages import missing
from safetensors.torch import load_file

import fedgen
from fedgen.data.hub_models import without_loading_large_models
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.step_memory import memory_plan
from fedgen.models.quantised import is_packed, quantised_layers
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.exports.export_model import open_model

peft = pytest.importorskip("peft", reason='pip install ".[quantisation]" runs this test')
pytest.importorskip("bitsandbytes", reason='pip install ".[quantisation]" runs this test')

import transformers  # noqa: E402
from peft_models import NF4, load_base, load_with_lora, tiny_7b_example  # noqa: E402

pytestmark = pytest.mark.needs("hub")

QLORA = {"trained": "lora", "quantisation": "nf4"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = save_language_models(tmp_path_factory.mktemp("models"))
    for name, kind, saved in (
        ("llama", "4-bit", "llama-nf4"),
        ("gpt", "4-bit", "gpt-nf4"),
        ("llama", "4-bit-in-bfloat16", "llama-nf4-in-bfloat16"),
    ):
        load_base(folder / name, kind).save_pretrained(folder / saved)
        transformers.AutoTokenizer.from_pretrained(folder / name).save_pretrained(folder / saved)
    return folder


def save_configuration(path, config):
    config.save_pretrained(path)
    word_tokenizer().save_pretrained(path)


def slow(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.release)


@pytest.mark.ci
@pytest.mark.parametrize(("name", "quantisation"), [("llama", "nf4"), ("llama-nf4", None)])
def test_training_equals_a_plain_peft_loop(folder, tmp_path, name, quantisation):
    plain = load_with_lora(folder / "llama", "4-bit")
    plain.save_pretrained(tmp_path / "start")
    experiment = finetuning(folder, name, trained="lora", quantisation=quantisation, weights=str(tmp_path / "start"))
    experiment = experiment.replace(training={"optimizer": {"name": "sgd", "lr": 0.1}})
    dataset = Federation(experiment).dataset
    optimizer = torch.optim.SGD([weight for weight in plain.parameters() if weight.requires_grad], lr=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(plain(dataset.x).logits.mT, dataset.y).backward()
        optimizer.step()
    result = fedgen.run(experiment, tmp_path / "run")
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"], abs=1e-5)
    exported = load_file(fedgen.export(result.folder, tmp_path / "adapter", adapter=True) / "adapter_model.safetensors")
    torch.testing.assert_close(exported, peft.get_peft_model_state_dict(plain), rtol=1e-5, atol=1e-6)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "data", "model"),
    [
        pytest.param("gpt", CHAT, QLORA, id="conv1d"),
        slow("gpt-nf4", CORPUS, {"trained": "lora"}, id="conv1d-folder"),
        pytest.param("llama-nf4-in-bfloat16", CHAT, {"trained": "lora"}, id="codes-in-bfloat16"),
        slow("t5", CHAT, QLORA, id="encoder-decoder"),
        slow("sentiment", TEXTS, QLORA, id="classifier"),
        slow("llama-nf4", TEXTS, {"trained": "lora"}, id="new-head"),
        slow("llama-nf4", CHAT, {"trained": "lora", "save_trained_only": True}, id="trained-only"),
        slow("llama", CHAT, QLORA | {"metrics": ["exact_match"]}, id="generation"),
        slow("llama", CHAT, QLORA | {"trained": "subspace"}, id="subspace"),
        slow("llama-nf4", CHAT, {"trained": "biases"}, id="biases"),
    ],
)
def test_the_saved_model_and_the_exports_compute_what_was_trained(folder, tmp_path, name, data, model):
    result = fedgen.run(finetuning(folder, name, data, **model), tmp_path / "run")
    assert result.metrics["loss"] != result.initial_metrics["loss"]
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"], abs=1e-4)
    fedgen.export(result.folder, tmp_path / "merged")  # which verifies itself
    if model["trained"] == "lora":
        fedgen.export(result.folder, tmp_path / "adapter", adapter=True)


@pytest.mark.release
@pytest.mark.parametrize(
    "tables",
    [
        pytest.param({"aggregation": {"rule": "median"}, "training": {"checkpoint_activations": True}}, id="median"),
        pytest.param({"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}, id="gossip"),
        slow({"training": {"method": "spsa", "steps": None, "keep_optimizer": None, "optimizer": "sgd"}}, id="spsa"),
        slow(
            {"training": {"batch_size": 2}, "privacy": {"epsilon": 8.0, "unit": "sample", "noise": "repeatable"}},
            id="dp-sgd",
        ),
    ],
)
def test_a_resumed_run_has_the_same_hash(folder, tmp_path, tables):
    experiment = finetuning(folder, "llama", **QLORA).replace(data={"clients": 3}, federation={"cohort": 1.0})
    experiment = experiment.replace(**tables, runtime={"checkpoint_every": 1})
    whole = fedgen.run(experiment, tmp_path / "whole")
    assert whole.metrics["loss"] != whole.initial_metrics["loss"]
    rewind_to_half(whole.folder, rounds=2)
    assert fedgen.resume(whole.folder).sha256 == whole.sha256
    # The privacy noise and SPSA's measured rate depend on the planned rounds.
    if "privacy" not in tables and experiment.training.method.name != "spsa":
        fedgen.run(experiment.replace(federation={"rounds": 1}), tmp_path / "part")
        assert fedgen.resume(tmp_path / "part", rounds=2).sha256 == whole.sha256


@pytest.mark.release
@pytest.mark.needs("ray")
def test_a_ray_worker_gives_the_serial_hash(folder, tmp_path):
    experiment = finetuning(folder, "llama", **QLORA)
    on_ray = fedgen.run(experiment.replace(runtime={"backend": "ray", "workers": 1}), tmp_path / "ray")
    assert on_ray.sha256 == fedgen.run(experiment, tmp_path / "serial").sha256


@pytest.mark.ci
def test_the_gradients_of_each_sample_equal_those_of_autograd(folder):
    federation = Federation(finetuning(folder, "llama", **QLORA))
    model, x = federation.learner.model, federation.dataset.x[:2]
    row = torch.randn(model.layout.size, generator=torch.Generator().manual_seed(0)) / 10

    def loss(row, sample):
        return model.forward(model.layout.view(row), sample[None]).square().mean()

    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        gradients = torch.func.vmap(torch.func.grad(loss), in_dims=(None, 0))(row, x)
    expected = [torch.autograd.grad(loss(row.requires_grad_(), sample), row)[0] for sample in x]
    torch.testing.assert_close(gradients, torch.stack(expected), rtol=1e-4, atol=1e-4)


@pytest.mark.release
def test_the_example_for_a_7b_model_runs_with_a_tiny_one(folder, tmp_path):
    result = fedgen.run(tiny_7b_example(folder, "cpu"), tmp_path / "run")
    assert result.state == "completed"
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"], rel=0.02)
    adapter = load_file(fedgen.export(result.folder, tmp_path / "adapter", adapter=True) / "adapter_model.safetensors")
    assert all(tensor.any() for tensor in adapter.values())


@pytest.mark.ci
@pytest.mark.parametrize(
    ("saved", "named"),
    [
        ({"quant_method": "bitsandbytes", "load_in_8bit": True}, "8-bit"),
        ({"quant_method": "bitsandbytes", "load_in_4bit": True}, "fp4"),
        ({"quant_method": "gptq", "bits": 4}, "gptq"),
        ({"quant_method": "awq", "bits": 4}, "awq"),
    ],
)
def test_other_quantised_folders_are_refused(folder, tmp_path, saved, named):
    config = shutil.copytree(folder / "llama", tmp_path / "other") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": saved}))
    with pytest.raises(SettingError) as refusal:
        Federation(finetuning(folder, str(config.parent), trained="lora"))
    assert not missing(str(refusal.value), named, "model.quantisation")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "model", "facts"),
    [
        ("llama", {"quantisation": "nf4"}, ["model.quantisation", "model.trained"]),
        ("llama-nf4", {}, ["q_proj", "quantised", "lora"]),
        ("llama-nf4", {"trained": {"name": "names", "patterns": ["*v_proj*"]}}, ["v_proj", "quantised"]),
        ("llama-nf4", {"trained": "lora", "init": "xavier"}, ["model.init"]),
        ("llama-nf4", {"trained": "lora", "weights": "llama"}, ["model.weights", "quantised"]),
        ("experts", QLORA, ["experts", "frozen_dtype"]),
    ],
)
def test_settings_that_need_unquantised_weights_are_refused(folder, monkeypatch, name, model, facts):
    monkeypatch.chdir(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 8, "num_hidden_layers": 1, "num_key_value_heads": 32}
    save_configuration(folder / "experts", transformers.MixtralConfig(vocab_size=32, **sizes))
    with without_loading_large_models(), pytest.raises(SettingError) as refusal:
        Federation(finetuning(folder, name, **model))
    assert not missing(str(refusal.value), *facts)


@pytest.mark.ci
def test_the_plan_counts_the_bytes_of_packed_weights(folder, tmp_path):
    sizes = {"vocab_size": 32, "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 1}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).save_pretrained(tmp_path)
    word_tokenizer().save_pretrained(tmp_path)
    federation = Federation(finetuning(folder, str(tmp_path), **QLORA))
    module = federation.learner.model.module
    packed = [layer.packed for layer in quantised_layers(module).values()]
    held = [each for weight in packed for each in (weight.codes, weight.state.absmax, weight.state.state2.absmax)]
    held += [weight for weight in module.parameters() if not weight.requires_grad]
    assert memory_plan(federation).frozen_bytes == sum(tensor.nbytes for tensor in held)


@pytest.mark.release
def test_a_quantised_folder_is_planned_without_its_weights(folder, tmp_path):
    sizes = {"vocab_size": 32, "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 1}
    saved = {"quant_method": "bitsandbytes", **NF4}
    save_configuration(tmp_path / "plain", transformers.LlamaConfig(**sizes))
    save_configuration(tmp_path / "nf4", transformers.LlamaConfig(**sizes, quantization_config=saved))
    with without_loading_large_models():
        plan = memory_plan(Federation(finetuning(folder, str(tmp_path / "nf4"), trained="lora")))
        assert plan == memory_plan(Federation(finetuning(folder, str(tmp_path / "plain"), **QLORA)))
    assert plan.frozen_bytes / plan.frozen_weights == pytest.approx(0.52, abs=0.01)


@pytest.mark.release
def test_the_plan_of_spsa_counts_a_micro_batch(folder):
    def step_bytes(**training):
        spsa = {"method": "spsa", "steps": None, "keep_optimizer": None, "optimizer": "sgd", **training}
        return memory_plan(Federation(finetuning(folder, "llama", **QLORA).replace(training=spsa))).step_bytes

    assert step_bytes(batch_size=16, micro_batch_size=2) == step_bytes(batch_size=2) < step_bytes(batch_size=16)


LLAMAS = {
    "7B": {"hidden_size": 4096, "intermediate_size": 11_008, "num_hidden_layers": 32, "num_attention_heads": 32},
    "70B": {"hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 80, "num_attention_heads": 64},
}


@pytest.mark.release
@pytest.mark.parametrize(
    ("size", "method", "quantisation", "most_gb"),
    [("7B", "sgd", "nf4", 7), ("7B", "spsa", "nf4", 7), ("7B", "spsa", None, 16), ("70B", "sgd", "nf4", 46)],
)
def test_the_planned_memory_of_llama(tmp_path, capsys, size, method, quantisation, most_gb):
    """With -rP, it prints the plans from which docs/howto/pretrained.md has its table."""
    heads = {"num_key_value_heads": 8} if size == "70B" else {}
    save_configuration(tmp_path, transformers.LlamaConfig(**LLAMAS[size], **heads))
    for name, step in (("train", 1), ("test", 2)):
        lines = (" ".join(WORDS[(row + step * column) % 11] for column in range(512)) for row in range(40))
        (tmp_path / f"{name}.csv").write_text("\n".join(["text", *lines]))
    dataset = {"name": "corpus", "train": "train.csv", "test": "test.csv", "length": 512}
    trained = {"name": "lora", "rank": 32, "target_modules": ["q_proj", "v_proj"]}
    training = {"method": method, "device": "cuda", "batch_size": 8, "micro_batch_size": 4}
    experiment = fedgen.Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid"},
        model={"name": str(tmp_path), "trained": trained, "quantisation": quantisation, "frozen_dtype": "bfloat16"},
        training=training | {"checkpoint_activations": method == "sgd"},
        runtime={"backend": "serial", "data_dir": str(tmp_path)},
    )
    (tmp_path / "plan.toml").write_text(dump(experiment))
    main(["run", str(tmp_path / "plan.toml"), "--check"])  # which fails after the plan if there is no GPU
    output = capsys.readouterr().out
    print(output[output.index("# Memory plan") :])
    peaks = [float(number) for number in re.findall(r"#\s+peak\s+([\d.]+) GB", output)]
    assert len(peaks) == 2  # of a worker, and of the GPU with the server's state
    assert max(peaks) <= most_gb


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "model"), [("llama", {**QLORA, "save_trained_only": True}), ("llama-nf4", {"trained": "lora"})]
)
def test_predictions_keep_the_base_packed_and_equal_the_merged_model(folder, tmp_path, name, model):
    experiment = finetuning(folder, name, **model).replace(training={"optimizer": {"name": "sgd", "lr": 1.0}})
    result = fedgen.run(experiment, tmp_path / "run")
    predictor = open_model(result.folder)
    layers = quantised_layers(predictor.module).values()
    assert layers
    assert all(map(is_packed, layers))
    tokens = torch.arange(4, 12)[None]
    torch.testing.assert_close(predictor.outputs(tokens), result.model()(tokens), rtol=0, atol=1e-4)
    assert len(fedgen.predict(result, ["w1"], max_new_tokens=2).texts) == 1


@pytest.mark.release
def test_spsa_computes_in_float16_and_gradients_are_refused(folder, tmp_path):
    experiment = tiny_7b_example(folder, "cpu").replace(training={"optimizer": {"lr": 1e-3}})
    half = experiment.replace(model={"frozen_dtype": "float16"})
    assert Federation(half).learner.model.module.model.get_input_embeddings().weight.dtype == torch.float16
    exact = fedgen.run(experiment.replace(model={"frozen_dtype": "float32"}), tmp_path / "exact").metrics["loss"]
    assert 0 < abs(fedgen.run(half, tmp_path / "half").metrics["loss"] - exact) < 0.01
    with pytest.raises(SettingError, match="loss scaling"):
        Federation(finetuning(folder, "llama", trained="lora", frozen_dtype="float16"))
