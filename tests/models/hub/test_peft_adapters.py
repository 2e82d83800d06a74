"""LoRA trains what peft trains, and adapters pass between fedgen and peft. Heads are kept only for their classes."""

import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from language_models import CHAT, CORPUS, TEXTS, finetuning, save_language_models
from safetensors.torch import load_file, save_file

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.cli import main
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.run.trained.trained_model import trained_model

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
peft = pytest.importorskip("peft", reason="make test TIER=ci runs this test")

pytestmark = [pytest.mark.needs("hub"), pytest.mark.filterwarnings("ignore::UserWarning:peft")]

TASKS = {
    "t5": ("AutoModelForSeq2SeqLM", "SEQ_2_SEQ_LM", CHAT),
    **dict.fromkeys(("llama", "gpt"), ("AutoModelForCausalLM", "CAUSAL_LM", CHAT)),
    **dict.fromkeys(("sentiment", "masked"), ("AutoModelForSequenceClassification", "SEQ_CLS", TEXTS)),
}
IDS = torch.tensor([[9, 12, 10, 15, 1]])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_language_models(tmp_path_factory.mktemp("peft"))


def base_model(folder: Path, name: str) -> Any:
    return getattr(transformers, TASKS[name][0]).from_pretrained(folder / name)


def with_peft(folder: Path, name: str, targets: Any, **options: Any) -> Any:
    config = peft.LoraConfig(**{"r": 20, "target_modules": targets, "task_type": TASKS[name][1], **options})
    return peft.get_peft_model(base_model(folder, name), config)


def lora(folder: Path, name: str, weights: Path | None = None, **options: Any) -> fedgen.Experiment:
    model = {"trained": {"name": "lora", **options}, "weights": weights and str(weights)}
    return finetuning(folder, name, TASKS[name][2], **model)


def logits(model: Any) -> torch.Tensor:
    decoder = {"decoder_input_ids": IDS} if model.config.is_encoder_decoder else {}
    outputs: torch.Tensor = model.eval()(input_ids=IDS, **decoder).logits
    return outputs


def logits_of_run(run: Path, **choice: Any) -> torch.Tensor:
    return logits(trained_model(run, **choice).module.model)


def assert_close(found: torch.Tensor, expected: torch.Tensor) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.ci
@pytest.mark.release(unless=["llama-options3-None", "llama-options5-all-linear"])
@pytest.mark.parametrize(
    ("name", "options", "targets"),
    [
        ("llama", {"target_modules": ["q_proj", "v_proj"]}, None),
        ("llama", {"target_modules": r".*\.0\..*(gate|up)_proj"}, None),
        ("llama", {"target_modules": ["lm_head", "embed_tokens"]}, None),
        ("llama", {"target_modules": ["q_proj", "query_key_value"]}, None),
        ("llama", {"target_modules": "ALL-LINEAR"}, None),
        ("llama", {}, "all-linear"),
        ("gpt", {"patterns": ["*c_attn*"]}, ["c_attn"]),
        ("gpt", {"target_modules": "all-linear"}, None),
        ("t5", {"target_modules": ["q", "v"]}, None),
        ("sentiment", {}, "all-linear"),
    ],
)
def test_the_same_targets_give_the_parameters_of_peft(name: str, options: Any, targets: Any, folder: Path) -> None:
    """The rank exceeds the width of the layers, which peft allows."""
    shapes = Federation(lora(folder, name, rank=20, **options)).learner.model.parameters.shapes
    theirs = with_peft(folder, name, targets or options["target_modules"]).parameters()
    assert sorted(map(sorted, shapes.values())) == sorted(sorted(each.shape) for each in theirs if each.requires_grad)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("trained", ["lora", "biases"])
@pytest.mark.parametrize("name", ["gpt", "llama"])
def test_a_pretrained_language_head_stays_frozen(name: str, trained: str, folder: Path, tmp_path: Path) -> None:
    """GPT-2's head is also its table of embeddings."""
    fedgen.run(finetuning(folder, name, CORPUS, trained=trained), tmp_path)
    before, after = base_model(folder, name).state_dict(), load_file(tmp_path / "model.safetensors")
    changed = [key for key, value in before.items() if not torch.equal(value, after[key])]
    assert changed
    assert not [key for key in changed if re.search("lm_head|embed|wte|wpe", key)]


@pytest.mark.ci
def test_heads_that_are_new_or_for_other_classes_are_trained(folder: Path) -> None:
    names = {"name": "names", "patterns": ["*.0.*"]}
    assert (
        "model.lm_head.weight" in Federation(finetuning(folder, "headless", trained=names)).learner.model.layout.shapes
    )
    saved = base_model(folder, "sentiment").classifier.weight
    for label, keep_head, is_kept in (("category", False, False), ("number", False, True), ("category", True, True)):
        experiment = finetuning(folder, "sentiment", {**TEXTS, "label": label}, trained=names, keep_head=keep_head)
        head = Federation(experiment).learner.model.module.get_parameter("model.classifier.weight")
        assert (torch.equal(head, saved), head.requires_grad) == (is_kept, not is_kept)


@pytest.mark.ci
@pytest.mark.parametrize("trained", ["lora", "biases"])
def test_a_stored_run_resumes_with_what_it_trained(trained: str, folder: Path, tmp_path: Path) -> None:
    grouped = {"grouped": True} if trained == "lora" else {}
    old = finetuning(folder, "gpt", CORPUS, trained={"name": trained, "legacy": True, **grouped}, keep_head=True)
    whole = fedgen.run(old, tmp_path / "whole")
    assert "model.transformer.wte.weight" in Federation(old).learner.model.layout.shapes
    fedgen.run(old.replace(federation={"rounds": 1}), tmp_path / "run")
    resolved = tmp_path / "run" / "resolved.toml"
    resolved.write_text(re.sub(r"(, )?(legacy|grouped|keep_head|freeze_a) = \w+", "", resolved.read_text()))
    assert fedgen.resume(tmp_path / "run", rounds=2).sha256 == whole.sha256


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("llama", {"target_modules": ["q_proj", "0.mlp.up_proj", "embed_tokens"]}),
        ("gpt", {"freeze_a": True}),
        ("gpt", {"target_modules": ["wte"]}),
        ("t5", {}),
        ("masked", {"alpha": 3.0}),
    ],
)
def test_an_exported_adapter_has_the_logits_of_the_run_and_starts_another(
    name: str, options: Any, folder: Path, tmp_path: Path
) -> None:
    """The masked model has neither a pooler nor a classifier, so the adapter brings both."""
    first = fedgen.run(lora(folder, name, **options), tmp_path / "run")
    assert main(["export", str(first.folder), "--adapter", "--out", str(tmp_path / "adapter")]) == 0
    loaded = peft.PeftModel.from_pretrained(base_model(folder, name), tmp_path / "adapter")
    assert_close(logits(loaded), logits_of_run(first.folder))
    second = fedgen.run(lora(folder, name, tmp_path / "adapter").replace(experiment={"seed": 5}), tmp_path / "second")
    assert second.history["train_loss"][0] == pytest.approx(first.metrics["loss"], abs=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("name", ["sentiment", "t5"])
def test_the_readme_of_a_classifier_loads_its_adapter(
    name: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    experiment = finetuning(folder, name, TEXTS, trained="lora").replace(data={"validation": 0.34})
    result = fedgen.run(experiment, tmp_path / "run")
    monkeypatch.chdir(fedgen.export(result.folder, tmp_path / "adapter", best=True, adapter=True))
    names: dict[str, Any] = {}
    exec(Path("README.md").read_text().split("```python")[1].split("```")[0], names)
    assert_close(logits(names["model"]), logits_of_run(result.folder, best=True))


@pytest.mark.ci
@pytest.mark.parametrize("name", ["llama", "gpt"])
def test_training_from_an_adapter_has_the_losses_of_peft(name: str, folder: Path, tmp_path: Path) -> None:
    model = with_peft(folder, name, "all-linear", r=3, use_rslora=True, init_lora_weights=False)
    model.save_pretrained(tmp_path / "adapter")
    experiment = lora(folder, name, tmp_path / "adapter").replace(
        training={"optimizer": {"lr": 1e-3}}, federation={"rounds": 20, "evaluate_every": 20}
    )
    merged = Federation(experiment.replace(model={"trained": "all"}))
    assert_close(merged.learner.model.module.eval()(IDS), logits(model))
    x, y = merged.dataset.x, merged.dataset.y
    optimizer, losses = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], 1e-3), []
    for _ in range(20):
        optimizer.zero_grad()
        padded = torch.nn.functional.pad
        (loss := model(input_ids=padded(x, (0, 1)), labels=padded(y, (1, 0), value=-100)).loss).backward()
        optimizer.step()
        losses.append(loss.item())
    assert fedgen.run(experiment, tmp_path / "run").history["train_loss"] == pytest.approx(losses, abs=1e-4)


@pytest.mark.ci
def test_an_adapter_may_list_target_modules_that_its_model_lacks(folder: Path, tmp_path: Path) -> None:
    model = with_peft(folder, "llama", ["q_proj", "query"], init_lora_weights=False)
    model.save_pretrained(tmp_path / "adapter")
    module = Federation(lora(folder, "llama", tmp_path / "adapter")).learner.model.module
    assert_close(module.eval()(IDS), logits(model))


@pytest.mark.ci
def test_modules_to_save_are_trained_even_if_they_still_equal_the_base_model(folder: Path, tmp_path: Path) -> None:
    pytest.importorskip("peft", minversion="0.22")  # earlier versions also take "norm" for "input_layernorm"
    model = with_peft(folder, "llama", ["q_proj"], modules_to_save=["lm_head", "norm"])
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=True)
    trained = Federation(lora(folder, "llama", tmp_path / "adapter")).learner.model.parameters.size
    assert trained == model.get_nb_trainable_parameters()[0]
    with_peft(folder, "gpt", ["c_attn"], modules_to_save=["lm_head"]).save_pretrained(tmp_path / "tied")
    with pytest.raises(SettingError, match=r"unties 'lm_head\.weight'"):
        Federation(lora(folder, "gpt", tmp_path / "tied"))


@pytest.mark.ci
def test_with_frozen_a_the_mean_of_adapters_is_the_mean_of_their_products(folder: Path) -> None:
    def error(**options: Any) -> float:
        model = Federation(lora(folder, "gpt", **options)).learner.model
        rows = torch.randn(2, model.layout.size, generator=torch.Generator().manual_seed(0))
        first, second, mean = (model.state_dict(row) for row in (*rows, rows.mean(0)))
        return max(float(((first[key] + second[key]) / 2 - mean[key]).abs().max()) for key in mean)

    assert error(freeze_a=True) < 1e-5 < 1 < error()
    shapes = Federation(lora(folder, "gpt", freeze_a=True, target_modules=["c_attn"])).learner.model.layout.shapes
    assert [*shapes.values()] == [(4, 48)] * 2, "B has the outputs"


@pytest.mark.release
def test_gossip_peers_start_from_one_adapter_and_export_their_own(folder: Path, tmp_path: Path) -> None:
    experiment = lora(folder, "llama").replace(
        data={"clients": 4}, federation={"mode": "gossip"}, gossip={"topology": "ring"}
    )
    result = fedgen.run(experiment, tmp_path / "run")
    assert re.search("^seed_agreement = true", (result.folder / "resolved.toml").read_text(), re.MULTILINE)
    adapter = fedgen.export(result.folder, tmp_path / "adapter", client=2, adapter=True)
    loaded = peft.PeftModel.from_pretrained(base_model(folder, "llama"), adapter)
    assert_close(logits(loaded), logits_of_run(result.folder, client=2))


@pytest.mark.ci
def test_adapters_that_do_not_fit_are_refused(folder: Path, tmp_path: Path) -> None:
    adapter = tmp_path / "adapter"
    with_peft(folder, "llama", ["q_proj", "v_proj"]).save_pretrained(adapter)
    with_peft(folder, "gpt", ["wte"], init_lora_weights=False).save_pretrained(tmp_path / "untied")
    wrong = {
        "has rank 20 and alpha 8": lora(folder, "llama", adapter, rank=2),
        "v_proj', and model.trained does not": lora(folder, "llama", adapter, target_modules=["q_proj"]),
        "which the model lacks": finetuning(folder, "gpt", weights=str(adapter)),
        "unties transformer.wte and lm_head": lora(folder, "gpt", tmp_path / "untied"),
        "is an adapter; set model.name": finetuning(tmp_path, "adapter"),
        "no layer with a weight matches 'q_prj'; did you mean": lora(folder, "llama", target_modules=["q_prj"]),
        "both patterns and target_modules": lora(folder, "llama", target_modules=["q_proj"], patterns=["*q*"]),
    }
    for message, experiment in wrong.items():
        with pytest.raises(SettingError, match=message):
            Federation(experiment)
    config = adapter / "adapter_config.json"
    plain = json.loads(config.read_text())
    variants = {"use_dora": True, "init_lora_weights": "astra", "use_bdlora": {"nblocks": 2}, "kasa_config": {"a": 1}}
    for key, value in variants.items():
        config.write_text(json.dumps({**plain, key: value}))
        with pytest.raises(SettingError, match=f"^model.weights = '[^']*' has {key} = {value!r}, and only plain LoRA"):
            Federation(lora(folder, "llama", adapter))


@pytest.mark.release
def test_runs_without_a_faithful_adapter_are_not_exported_as_one(folder: Path, tmp_path: Path) -> None:
    fedgen.run(finetuning(folder, "gpt"), tmp_path / "has trained no adapter")
    fedgen.run(lora(folder, "gpt", tmp_path / "has trained no adapter/model.safetensors"), tmp_path / "did not start")
    fedgen.run(lora(folder, "gpt", legacy=True, patterns=["*c_attn*"]), tmp_path / "cannot hold the trained weights")
    for run in [*tmp_path.iterdir()]:
        assert ("refuse --adapter" in (run / "events.jsonl").read_text()) == (run.name != "has trained no adapter")
        with pytest.raises(SettingError, match=f" {run.name} ?.*without --adapter"):
            fedgen.export(run, tmp_path / "out", adapter=True)


@pytest.mark.ci
def test_an_adapter_beside_a_model_is_refused_in_new_runs_only(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder / "llama", tmp_path / "both")
    with_peft(folder, "llama", ["q_proj"]).save_pretrained(tmp_path / "both")
    for model in ({"name": str(tmp_path / "both")}, {"name": "transformers", "folder": str(tmp_path / "both")}):
        experiment = finetuning(folder, "llama").replace(model={**model, "trained": "lora"})
        with pytest.raises(SettingError, match="has an adapter beside its weights"):
            check_federation(experiment, begins=True)
        assert check_federation(experiment).learner.model.layout.size  # as a stored run is opened


@pytest.mark.release
def test_the_head_of_an_adapter_follows_the_names_of_its_classes(folder: Path, tmp_path: Path) -> None:
    adapter = fedgen.export(fedgen.run(lora(folder, "masked"), tmp_path / "run").folder, tmp_path / "a", adapter=True)
    saved = load_file(adapter / "adapter_model.safetensors")["base_model.model.classifier.weight"]

    def start(first: str, second: str) -> tuple[torch.Tensor, str]:
        (tmp_path / "own.csv").write_text(f"text,category\nw1,{first}\nw2,{second}\n")
        data = {**TEXTS, **dict.fromkeys(("train", "test"), str(tmp_path / "own.csv"))}
        federation = Federation(finetuning(folder, "masked", data, trained="lora", weights=str(adapter)))
        return federation.learner.model.module.get_parameter("model.classifier.weight"), " ".join(notes(federation))

    assert torch.equal(start("x", "Y")[0], saved.flip(0))
    head, run_notes = start("cat", "dog")
    assert not torch.equal(head, saved)
    assert "is for other classes (x, y)" in run_notes
    (adapter / "card.json").unlink()
    assert "does not name its classes" in start("x", "Y")[1]


@pytest.mark.ci
def test_a_missing_target_is_named(folder: Path) -> None:
    run_notes = notes(Federation(lora(folder, "llama", target_modules=["q_proj", "v_prj"])))
    assert any("has no layer 'v_prj'" in note for note in run_notes)


@pytest.mark.ci
def test_without_peft_an_adapter_is_exported_unchecked(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "peft", None)
    run = fedgen.run(lora(folder, "llama"), tmp_path / "run").folder
    assert main(["export", str(run), "--adapter", "--out", str(tmp_path / "adapter")]) == 0
    assert "unchecked" in capsys.readouterr().out
    assert "unchecked" in (tmp_path / "adapter/README.md").read_text()


@pytest.mark.ci
def test_transformers_converts_the_names_of_a_checkpoint(folder: Path, tmp_path: Path) -> None:
    """That of a base model lacks the prefix, and an old one calls the weights of norms gamma."""
    tensors = {name: value + 1 for name, value in base_model(folder, "sentiment").bert.state_dict().items()}
    save_file({name.replace("Norm.weight", "Norm.gamma"): value for name, value in tensors.items()}, tmp_path / "w")
    module = Federation(finetuning(folder, "sentiment", TEXTS, weights=str(tmp_path / "w"))).learner.model.module
    torch.testing.assert_close(dict(module.model.bert.state_dict()), tensors)
