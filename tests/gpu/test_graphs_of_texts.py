"""Text models in CUDA graphs: padded to a few sizes, they compute what the CPU does, and the same without a graph."""

import random
from functools import partial
from itertools import count

import pytest
import torch
from language_models import CHAT, TEXTS, finetuning, save_language_models
from on_gpus import completed, custom, needs_emulator, notes
from torch import nn

import fedgen
from fedgen.training.graphs import capture

pytestmark = [pytest.mark.usefixtures("one_gpu"), pytest.mark.needs("hub")]

SIZES = {"vocab_size": 50, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}


def build(name):
    import peft
    import transformers

    torch.manual_seed(0)
    if name == "llama":
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, pad_token_id=0))
        return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj"], task_type="CAUSAL_LM"))
    if name == "llama classifier":
        return transformers.LlamaForSequenceClassification(transformers.LlamaConfig(**SIZES, pad_token_id=0))
    if name == "fnet":
        return transformers.FNetForSequenceClassification(
            transformers.FNetConfig(**SIZES, **NO_DROPOUT, pad_token_id=0)
        )
    config = transformers.BertConfig(**SIZES, **({} if name == "dropout" else NO_DROPOUT), max_position_embeddings=21)
    return (
        transformers.BertForTokenClassification if name == "tagger" else transformers.BertForSequenceClassification
    )(config)


def records(name, number, lot):
    def labels(ids):
        if name == "llama":
            return [-100] * (prompt := lot.randrange(len(ids) - 1)) + ids[prompt:]
        return [token % 2 for token in ids] if name == "tagger" else ids[0] % 2

    texts = [lot.choices(range(5, 50), k=lot.choice([3, 5, 9, 11, 14, 19])) for _ in range(number)]
    return [{"input_ids": ids, "labels": labels(ids)} for ids in texts]


@pytest.fixture
def run(tmp_path, passes):
    """run(name) -> the result of four rounds, in which two clients have a last batch of three samples."""
    numbers = count()

    def run(name, device="cuda", rounds=4, **training):
        passes.clear()
        lot = random.Random(0)
        data = {"train": [records(name, 15, lot), records(name, 11, lot)], "test": records(name, 4, lot)}
        training = {"batch_size": 4, "engine": "sequential", "optimizer": {"name": "sgd", "lr": 0.1}} | training
        experiment = custom(
            device, data=data, model={"name": build(name)}, training=training, federation={"rounds": rounds}
        )
        return completed(fedgen.run(experiment, tmp_path / str(next(numbers)), progress=False))

    return run


def weights(result):
    from safetensors.torch import load_file

    return torch.cat([each.flatten() for _, each in sorted(load_file(result.folder / "model.safetensors").items())])


SPSA = {"method": {"name": "spsa", "samples": 2, "eps": 0.01}, "optimizer": {"lr": 0.01}, "batch_size": 16}
slow = partial(pytest.param, marks=pytest.mark.release)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "training"),
    [
        ("llama", {}),
        ("dropout", {}),
        slow("tagger", {}),
        slow("llama classifier", {}),
        slow("llama", {"micro_batch_size": 2}),
        slow("llama", SPSA),
        slow("dropout", {"precision": "bf16"}),
    ],
)
def test_graphs_change_no_bit(name, training, run, passes, monkeypatch):
    recorded = run(name, **training)
    assert [note for note in notes(recorded) if "CUDA graph" in note] == []
    assert passes["replayed"] > passes["ordinary"]
    monkeypatch.setattr(capture, "DEVICES", ())
    assert run(name, **training).sha256 == recorded.sha256


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "training"),
    [
        ("llama", {}),
        ("tagger", {}),
        slow("classifier", {}),
        slow("llama classifier", {}),
        slow("fnet", {}),
        slow("llama", {"micro_batch_size": 3}),
        slow("llama", SPSA),
    ],
)
def test_padding_to_few_sizes_changes_no_result(name, training, run):
    on_gpu, on_cpu = (run(name, device, 2, **training) for device in ("cuda", "cpu"))
    torch.testing.assert_close(weights(on_gpu), weights(on_cpu), atol=2e-5, rtol=0)
    assert on_gpu.metrics["train_loss"] == pytest.approx(on_cpu.metrics["train_loss"], rel=1e-4)


def own_loss(model, batch):
    return model(input_ids=batch["input_ids"], labels=batch["input_ids"], use_cache=False).loss


def masked_loss(model, batch):
    ids = batch["input_ids"]
    return model(input_ids=ids, attention_mask=torch.ones_like(ids), labels=ids).loss


def packed_loss(model, batch):
    ids = batch["input_ids"]
    positions = (torch.arange(ids.shape[1], device=ids.device) % 4).expand_as(ids)
    return model(input_ids=ids, position_ids=positions, labels=ids, use_cache=False).loss


def run_own_loss(compute_loss, device, folder):
    samples = [{"input_ids": row} for row in torch.randint(5, 50, (14, 8), generator=torch.Generator().manual_seed(0))]
    experiment = custom(
        device,
        data={"train": {"a": samples[:12]}, "test": samples[12:]},
        model={"name": build("llama")},
        training={"batch_size": 2, "compute_loss": compute_loss, "optimizer": {"name": "sgd", "lr": 1.0}},
        federation={"rounds": 1},
    )
    return completed(fedgen.run(experiment, folder / device, progress=False))


@pytest.mark.ci
@pytest.mark.parametrize("compute_loss", [masked_loss, packed_loss])
def test_a_causal_model_keeps_the_masks_and_positions_of_custom_code(compute_loss, tmp_path, passes):
    on_gpu, on_cpu = (run_own_loss(compute_loss, device, tmp_path) for device in ("cuda", "cpu"))
    assert passes["replayed"] == 4
    torch.testing.assert_close(weights(on_gpu), weights(on_cpu), atol=1e-6, rtol=0)


@pytest.mark.ci
@pytest.mark.parametrize("is_custom", [False, True])
def test_a_causal_model_reaches_attention_without_a_mask(is_custom, run, monkeypatch, tmp_path):
    """Flash attention takes no mask."""
    attend, seen = nn.functional.scaled_dot_product_attention, set()

    def watched(query, *others, attn_mask=None, is_causal=False, **options):
        if query.requires_grad and query.is_cuda:
            seen.add((torch.cuda.is_current_stream_capturing(), attn_mask is None, is_causal))
        return attend(query, *others, attn_mask=attn_mask, is_causal=is_causal, **options)

    monkeypatch.setattr(nn.functional, "scaled_dot_product_attention", watched)
    run_own_loss(own_loss, "cuda", tmp_path) if is_custom else run("llama", rounds=1)
    assert seen == {(False, True, True), (True, True, True)}


@pytest.mark.ci
def test_custom_code_gets_its_batches_as_they_are(tmp_path, passes):
    """Its encoder is recorded, although a mask of texts of one length hides nothing."""
    ids = torch.randint(5, 50, (24, 11), generator=torch.Generator().manual_seed(0))
    samples = [{"input_ids": row, "attention_mask": torch.ones(11), "labels": row[0] % 2} for row in ids]

    def compute_loss(model, batch):
        batch["input_ids"].view(len(batch["labels"]), 11)  # which fails for any other width
        return model(**batch).loss

    experiment = custom(
        data={"train": {"a": samples[:20]}, "test": samples[20:]},
        model={"name": build("dropout")},
        training={"batch_size": 3, "compute_loss": compute_loss},
    )
    result = completed(fedgen.run(experiment, tmp_path / "run", progress=False))
    assert [note for note in notes(result) if "CUDA graph" in note] == []
    assert passes["replayed"] >= 9


@pytest.mark.release
@needs_emulator
@pytest.mark.parametrize(
    ("name", "data", "model"),
    [
        ("t5", CHAT, {}),
        ("gpt", CHAT, {"trained": "lora"}),
        ("masked", TEXTS, {"prompt": "{text} w1 {gap}", "words": ["w2", "w3"]}),
    ],
    ids=["encoder and decoder", "GPT-2", "prompt"],
)
def test_saved_models_keep_their_graphs_between_evaluations(name, data, model, tmp_path, passes):
    folder = save_language_models(tmp_path)
    experiment = finetuning(folder, name, data, **model).replace(
        training={"steps": 4}, federation={"evaluate_every": 1}
    )
    on_gpu, on_cpu = (
        completed(fedgen.run(experiment.replace(training={"device": device}), tmp_path / device, progress=False))
        for device in ("cuda", "cpu")
    )
    assert (passes["replayed"], passes["ordinary"]) == (6, 2)
    assert on_gpu.metrics["loss"] == pytest.approx(on_cpu.metrics["loss"], rel=1e-3)


ROWS = []


@pytest.mark.ci
def test_a_hook_gets_no_rows_of_padding(tmp_path):
    ROWS.clear()
    model, lot = build("dropout"), random.Random(0)
    model.classifier.register_forward_hook(lambda layer, x, logits: ROWS.append(len(logits) * layer.training))
    data = {"train": [records("dropout", 7, lot)], "test": records("dropout", 4, lot)}
    experiment = custom(data=data, model={"name": model}, training={"batch_size": 4}, federation={"rounds": 1})
    completed(fedgen.run(experiment, tmp_path / "run", progress=False))
    assert [rows for rows in ROWS if rows][-2:] == [4, 3]
