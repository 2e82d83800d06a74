"""Tiny random models of current architectures train, generate and export as they do in transformers and peft."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from language_models import CHAT, TEMPLATE, VOCABULARY, conversations, finetuning, word_tokenizer, write_jsonl

import fedgen
from fedgen.server.run.trained.trained_model import trained_model

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
peft = pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

pytestmark = [pytest.mark.needs("hub"), pytest.mark.filterwarnings("ignore::UserWarning:peft")]

TOKENS = {"vocab_size": len(VOCABULARY), "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": 1}
LAYERS = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
CAUSAL = {**TOKENS, **LAYERS, "num_key_value_heads": 1, "max_position_embeddings": 64, "initializer_range": 0.3}
LINEAR = {f"linear_{part}_head_dim": 4 for part in ("key", "value")}
LINEAR |= {f"linear_num_{part}_heads": 2 for part in ("key", "value")}
EXPERTS = {"num_experts": 2, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 8}
MAMBA = {"mamba_d_state": 4, "use_mamba_kernels": False, "attn_layer_period": 2, "attn_layer_offset": 1}
BART = {f"{side}_{key}": size for side in ("encoder", "decoder") for key, size in (("layers", 1), ("ffn_dim", 8))}

LANGUAGE: dict[str, dict[str, Any]] = {
    "llama": CAUSAL,
    "gemma3_text": {**CAUSAL, "head_dim": 8, "sliding_window": 4},
    "phi3": CAUSAL,
    "mixtral": {**CAUSAL, "num_local_experts": 2, "num_experts_per_tok": 1},
    "qwen2_moe": {**CAUSAL, **EXPERTS, "num_experts_per_tok": 1},
    "qwen3_5_text": {**CAUSAL, **LINEAR, "head_dim": 8, "layer_types": ["linear_attention", "full_attention"]},
    "lfm2": {**CAUSAL, "layer_types": ["conv", "full_attention"], "block_multiple_of": 8},
    "jamba": {**CAUSAL, **MAMBA, "num_experts": 1, "num_experts_per_tok": 1},
    "t5": {**TOKENS, "d_model": 16, "d_kv": 8, "d_ff": 24, "num_layers": 1, "dropout_rate": 0.0},
    "bart": {**TOKENS, **BART, "d_model": 16, "dropout": 0.0, "init_std": 0.3, "forced_eos_token_id": None},
}
VISION: dict[str, dict[str, Any]] = {
    "vit": {**LAYERS, "num_hidden_layers": 1, "image_size": 8, "patch_size": 4},
    "convnext": {"hidden_sizes": [8], "depths": [1], "num_stages": 1, "image_size": 8, "layer_scale_init_value": 1.0},
}
NOT_FOR_PEFT = {"jamba"}
"""Its Mamba layers read the weights of their linear layers, and so bypass peft's adapters."""


def saved(folder: Path, name: str, loader: Any, settings: dict[str, Any]) -> Any:
    torch.manual_seed(0)
    model = loader.from_config(transformers.AutoConfig.for_model(name, **settings)).eval()
    model.save_pretrained(folder / name)
    return model


def notes_of(run: Path) -> str:
    events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
    return "\n".join(each["reason"] for each in events if each["event"] == "note")


def exported_models(run: Path, name: str, loader: Any, **settings: Any) -> list[Any]:
    """Load the merged export and the adapter, unless a note has said that there will be none."""
    models = [loader.from_pretrained(fedgen.export(run, run.parent / "merged"))]
    assert ("--adapter" in notes_of(run)) == (name in NOT_FOR_PEFT)
    if name in NOT_FOR_PEFT:
        with pytest.raises(fedgen.SettingError, match="does not reproduce the run"):
            fedgen.export(run, run.parent / "adapter", adapter=True)
        return models
    adapter = fedgen.export(run, run.parent / "adapter", adapter=True)
    return [*models, peft.PeftModel.from_pretrained(loader.from_pretrained(run.parent / name, **settings), adapter)]


def mean_loss(model: Any, prompts: list[list[int]], answers: list[list[int]]) -> float:
    total = 0.0
    for prompt, answer in zip(prompts, answers, strict=True):
        ids, labels = (prompt, answer) if model.config.is_encoder_decoder else (prompt + answer, None)
        labels = labels or [-100] * len(prompt) + answer
        total += len(answer) * model(input_ids=torch.tensor([ids]), labels=torch.tensor([labels])).loss.item()
    return total / sum(map(len, answers))


@pytest.mark.ci
@pytest.mark.release(unless=["t5"])
@pytest.mark.parametrize("name", LANGUAGE)
def test_a_language_model_agrees_with_transformers_and_peft(name: str, tmp_path: Path) -> None:
    has_encoder = name in ("t5", "bart")
    loader = transformers.AutoModelForSeq2SeqLM if has_encoder else transformers.AutoModelForCausalLM
    base = saved(tmp_path, name, loader, {**LANGUAGE[name], **({"decoder_start_token_id": 0} if has_encoder else {})})
    tokenizer = word_tokenizer(None if has_encoder else TEMPLATE)
    tokenizer.save_pretrained(tmp_path / name)
    chats = conversations(3)
    write_jsonl(tmp_path / "train.jsonl", [{"messages": chat} for chat in chats])
    form = "{}" if has_encoder else "user {} <turn> assistant"
    prompts = [tokenizer(form.format(chat[0]["content"])).input_ids for chat in chats]
    answers = [[*tokenizer(chat[1]["content"]).input_ids, 1 if has_encoder else 2] for chat in chats]

    experiment = finetuning(tmp_path, name, {**CHAT, "max_new_tokens": 4}, trained="lora")
    result = fedgen.run(experiment.replace(federation={"rounds": 1}), tmp_path / "run")
    assert result.history["train_loss"][0] == pytest.approx(mean_loss(base, prompts, answers), abs=1e-4)
    assert result.metrics["loss"] < result.history["train_loss"][0]
    assert ("peft would also adapt" in notes_of(result.folder)) == (name in ("mixtral", "qwen2_moe"))

    texts = result.predict([chat[0]["content"] for chat in chats]).texts
    for model in exported_models(result.folder, name, loader):
        assert mean_loss(model, prompts, answers) == pytest.approx(result.metrics["loss"], abs=1e-4)
        generation = transformers.GenerationConfig.from_pretrained(tmp_path / "merged", max_new_tokens=4)
        for prompt, text in zip(prompts, texts, strict=True):
            ids = torch.tensor([prompt])
            new = model.generate(input_ids=ids, attention_mask=torch.ones_like(ids), generation_config=generation)
            decoded = tokenizer.decode(new[0, 1 if has_encoder else len(prompt) :], skip_special_tokens=True)
            assert decoded.partition("<turn>")[0].strip() == text


@pytest.mark.release
@pytest.mark.parametrize("name", VISION)
def test_an_image_classifier_agrees_with_transformers_and_peft(name: str, tmp_path: Path) -> None:
    loader = transformers.AutoModelForImageClassification
    saved(tmp_path, name, loader, {**VISION[name], "initializer_range": 0.3, "num_labels": 5})
    (tmp_path / name / "preprocessor_config.json").write_text(json.dumps({"size": {"height": 8, "width": 8}}))
    images = np.random.default_rng(0).integers(0, 256, (12, 8, 8, 3), np.uint8)
    np.savez(tmp_path / "images.npz", x_train=images, y_train=np.arange(12) % 3)
    experiment = finetuning(tmp_path, name, {"name": "images", "path": "images.npz"}, trained="lora")
    run = fedgen.run(experiment.replace(training={"engine": "sequential"}), tmp_path / "run").folder
    module, x = trained_model(run).module, torch.from_numpy(images).permute(0, 3, 1, 2) / 255
    for model in exported_models(run, name, loader, num_labels=3, ignore_mismatched_sizes=True):
        torch.testing.assert_close(model(pixel_values=module.form.apply_to(x)).logits, module(x), rtol=1e-4, atol=1e-4)
