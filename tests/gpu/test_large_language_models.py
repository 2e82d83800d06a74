"""The GPU memory of peft objects and of models in 4 bits, against torch's CUDA allocator."""

import gc
import os
from functools import partial

import pytest
import torch
import transformers
from language_models import WORDS, save_language_models, word_tokenizer
from on_gpus import completed
from peft_models import TOKENS, compute_loss, emulate_kernels, load_with_lora, tiny_7b_example, with_own_loss

import fedgen
from fedgen.federation import Federation
from fedgen.federation.notes.step_memory import memory_plan
from fedgen.models.quantised import is_packed, quantised_layers
from fedgen.server.exports.export_model import open_model

pytestmark = [pytest.mark.usefixtures("one_gpu")]

LORA = {"name": "lora", "target_modules": ["q_proj", "v_proj"]}


@pytest.fixture(scope="module", autouse=True)
def kernels():
    return emulate_kernels() if "EMULATED_GPUS" in os.environ else None


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A Llama of two layers, whose weights outweigh the activations of short samples."""
    folder = tmp_path_factory.mktemp("llama")
    sizes = {"vocab_size": 64, "hidden_size": 512, "intermediate_size": 1376, "num_attention_heads": 4}
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, num_hidden_layers=2)).bfloat16().save_pretrained(
        folder
    )
    word_tokenizer().save_pretrained(folder)
    return folder


def peak_of(work):
    """Return the peak bytes of `work`, without the workspaces of cuBLAS."""
    workspace = torch.backends.cuda.cublas_workspace_size()
    torch.backends.cuda.cublas_workspace_size(0)
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    try:
        work()
    finally:
        torch.backends.cuda.cublas_workspace_size(workspace)
    return torch.cuda.max_memory_allocated() - before


@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "device", "is_object"),
    [
        ("4-bit", "cuda", True),
        pytest.param("4-bit", "cuda", False, marks=pytest.mark.release),
        pytest.param("4-bit", "cpu", False, marks=pytest.mark.release),
        pytest.param("bfloat16", "cuda", True, marks=pytest.mark.release),
        pytest.param("bfloat16", "cpu", False, marks=pytest.mark.release),
    ],
)
def test_a_peft_model_needs_little_more_than_a_plain_loop(folder, tmp_path, kind, device, is_object):
    def plain():
        model = load_with_lora(folder, kind, "cuda")
        compute_loss(model, {"ids": TOKENS[:4].cuda()}).backward()

    def federated():
        make = partial(load_with_lora, str(folder), kind, device)
        given = make() if is_object else make
        result = fedgen.run(with_own_loss({"name": given}, training={"device": "cuda"}), tmp_path / "run")
        completed(result)
        assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"])

    assert peak_of(federated) < 1.3 * peak_of(plain)


@pytest.mark.release
@pytest.mark.parametrize(
    ("quantisation", "method", "trained"),
    [
        ("nf4", "spsa", LORA),
        pytest.param("nf4", "sgd", LORA, marks=pytest.mark.release),
        pytest.param(None, "sgd", LORA, marks=pytest.mark.release),
        pytest.param(None, "spsa", LORA, marks=pytest.mark.release),
        pytest.param("nf4", "spsa", "shifts", marks=pytest.mark.release),  # with calibration, and a reused lower block
    ],
    ids=["nf4-spsa", "nf4-sgd", "None-sgd", "None-spsa", "nf4-spsa-shifts"],
)
def test_the_plan_covers_a_whole_run_with_its_final_scoring(folder, tmp_path, quantisation, method, trained):
    for name, count in (("train", 4), ("test", 2)):
        lines = (" ".join(WORDS[(row + count * column) % 11] for column in range(64)) for row in range(count))
        (tmp_path / f"{name}.csv").write_text("\n".join(["text", *lines]))
    dataset = {"name": "corpus", "train": "train.csv", "test": "test.csv", "length": 32}
    training = {"steps": 1, "checkpoint_activations": True} if method == "sgd" else {}
    if method == "spsa" and quantisation:  # measuring the rate takes a minute, so only the slow case does it
        training = {"optimizer": {"lr": 2.5e-5}}
    experiment = fedgen.Experiment(
        data={"dataset": dataset, "clients": 1, "partition": "iid", "validation": 0.0},
        model={"name": str(folder), "trained": trained, "quantisation": quantisation, "frozen_dtype": "bfloat16"},
        training={"method": method, "device": "cuda", "batch_size": 8, "micro_batch_size": 4, **training},
        federation={"rounds": 1},
        runtime={"backend": "serial", "data_dir": str(tmp_path)},
        tracking={"report": False},
    )
    planned = memory_plan(Federation(experiment, on_host=True)).peak_bytes
    peak = peak_of(lambda: fedgen.run(experiment, tmp_path / "run"))
    result = fedgen.Result.open(tmp_path / "run")
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"])
    assert peak == pytest.approx(planned, rel=0.05)


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_the_example_for_a_7b_model_runs_with_a_tiny_one(tmp_path, dtype):
    experiment = tiny_7b_example(save_language_models(tmp_path), "cuda").replace(model={"frozen_dtype": dtype})
    result = fedgen.run(experiment, tmp_path / "run")
    completed(result)
    assert result.saved_metrics["loss"] == pytest.approx(result.metrics["loss"], abs=1e-3)
    predictor = open_model(result.folder)
    assert predictor.device.type == "cuda"
    assert {is_packed(layer) for layer in quantised_layers(predictor.module).values()} == {True}
    tolerance = 32 * torch.finfo(getattr(torch, dtype)).eps
    torch.testing.assert_close(predictor.outputs(TOKENS), result.model()(TOKENS), rtol=0, atol=tolerance)
    assert len(fedgen.predict(result, ["w1"], max_new_tokens=2).texts) == 1


def generate_one_token(model, loader, context):
    ids = next(iter(loader))["ids"]
    assert ids.device.type == context.device.type == model.device.type
    return {"token": model.generate(input_ids=ids[:1], max_new_tokens=1, do_sample=False)[0, -1]}


@pytest.mark.release
@pytest.mark.parametrize("keys", [{}, {"frozen_dtype": "bfloat16", "aggregated_tensors": ["model.norm.weight"]}])
def test_a_model_by_name_trains_with_a_custom_loss_and_test_loop_as_on_the_cpu(tmp_path, keys):
    model = {"name": str(save_language_models(tmp_path) / "llama"), "trained": "lora", **keys}
    on_cpu, on_gpu = (
        fedgen.run(with_own_loss(model, training={"device": device, "evaluate": generate_one_token}), tmp_path / device)
        for device in ("cpu", "cuda")
    )
    assert on_gpu.metrics["train_loss"] == pytest.approx(on_cpu.metrics["train_loss"], rel=0.02)
    assert on_gpu.metrics["token"] == on_cpu.metrics["token"]
