"""On a GPU, a batch is split only if that saves more than a pass costs, and its lengths cost no wait."""

import random
from dataclasses import replace
from functools import partial

import pytest
import torch
from language_models import CHAT, TEXTS, VOCABULARY, WORDS, finetuning, save_language_models, write_jsonl
from on_gpus import needs_emulator
from torch import nn

from fedgen.federation import Federation
from fedgen.machine.process import restoring_torch_settings
from fedgen.training import text_sizes

pytestmark = [needs_emulator, pytest.mark.usefixtures("one_gpu")]

STEPS = 3


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    pytest.importorskip("transformers")
    folder, lot = save_language_models(tmp_path_factory.mktemp("models")), random.Random(0)
    for count in 16, 128:  # one long text, and many short ones
        texts = [" ".join(lot.choices(WORDS, k=length)) for length in [50] + [2] * (count - 1)]
        rows = [{"text": text, "category": "xy"[number % 2]} for number, text in enumerate(texts)]
        write_jsonl(folder / f"masked{count}.jsonl", rows)
        write_jsonl(folder / f"llama{count}.jsonl", [{"prompt": text, "completion": "w1"} for text in texts])
    return folder


def passes_and_waits(trainer, block):
    """Count the passes of a client's round, and the waits for the GPU outside and inside the model."""
    from emulated_kernels import counters

    passes, inside = [], []

    def before(layer, inputs):
        if isinstance(layer, nn.Embedding) and layer.num_embeddings == len(VOCABULARY):
            passes.append(len(inputs[0]))

    model = trainer.model.scratch.model
    with (
        nn.modules.module.register_module_forward_pre_hook(before),
        model.register_forward_pre_hook(lambda *_: inside.append(-counters()["waits"])),
        model.register_forward_hook(lambda *_: inside.append(counters()["waits"])),
    ):
        began = counters()["waits"]
        trainer.train(block)
    return passes, counters()["waits"] - began - sum(inside), sum(inside)


@pytest.mark.ci
@pytest.mark.parametrize(("name", "data"), [("masked", TEXTS | {"length": 60}), ("llama", CHAT)])
@pytest.mark.parametrize(
    ("count", "pass_operations", "groups"),
    [(128, text_sizes.PASS_OPERATIONS, [128]), (128, 0, [128, 8]), (16, 16**2 * 1000, [16])],
    ids=["a narrow model", "a wide model", "little padding"],
)
def test_passes_and_waits(name, data, count, pass_operations, groups, folder, monkeypatch):
    """The 127 short texts and the long one are each padded with further rows."""
    monkeypatch.setattr(text_sizes, "PASS_OPERATIONS", pass_operations)
    files = dict.fromkeys(("train", "test"), f"{name}{count}.jsonl")
    training = {"device": "cuda", "engine": "sequential", "batch_size": count, "steps": STEPS}
    with restoring_torch_settings():
        federation = Federation(finetuning(folder, name, data | files).replace(training=training))
        trainer, model = federation.learner.trainer, federation.learner.model
        block = federation.block(torch.tensor([0]), model.initial(federation.streams, 0), {}, 0)
        trainer.train(block)  # the first steps load kernels
        passes, waits, of_model = passes_and_waits(trainer, block)
        _, waits_of_one_step, _ = passes_and_waits(replace(trainer, steps=1), block)
    assert passes == groups * STEPS
    assert (waits, of_model) == (waits_of_one_step, 0)


def compute_loss(model, batch):
    return model(input_ids=batch[0]).logits.square().mean()


def fit(model, loader, context):
    for batch in loader:
        compute_loss(model, batch)


@pytest.mark.ci
@pytest.mark.parametrize("function", [compute_loss, fit])
@pytest.mark.parametrize(("name", "data"), [("masked", TEXTS | {"length": 60}), ("llama", CHAT)])
def test_cutting_a_custom_batch_costs_no_wait_per_step(function, name, data, folder):
    from emulated_kernels import counters

    def waits(steps):
        files = dict.fromkeys(("train", "test"), f"{name}16.jsonl")
        training = {"device": "cuda", "batch_size": 2, "steps": steps, "keep_optimizer": None}
        training[function.__name__] = f"{__name__}:{function.__name__}"
        federation = Federation(finetuning(folder, name, data | files).replace(training=training))
        method, model = federation.method, federation.learner.model
        assert model.row_ends is not None
        block = federation.block(torch.tensor([0]), model.initial(federation.streams, 0), {}, 0)
        message, inside = method.broadcast(method.initial_state(0), 0), []
        method.client_update(message, block)  # the first steps load kernels

        def note_waits(sign, layer, *_):
            if type(layer).__name__ in ("BertForSequenceClassification", "LlamaForCausalLM"):
                inside.append(sign * counters()["waits"])

        with (
            nn.modules.module.register_module_forward_pre_hook(partial(note_waits, -1)),
            nn.modules.module.register_module_forward_hook(partial(note_waits, 1)),
        ):
            began = counters()["waits"]
            method.client_update(message, block)
        assert len(inside) == 2 * steps
        return counters()["waits"] - began - sum(inside)

    with restoring_torch_settings():
        assert waits(steps=6) == waits(steps=2)
