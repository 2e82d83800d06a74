"""`model.trained = "shifts"`: its layers and units, its runs with SPSA, and its exports."""

import gc
import tomllib
import weakref

import pytest
import torch
from language_models import CHAT, TEXTS, save_language_models
from messages import missing

import fedgen
from fedgen import Experiment, SettingError
from fedgen.federation import Federation
from fedgen.federation.defaults import shift_units
from fedgen.models.shift_calibration import calibrate_units
from fedgen.models.shifts import Shifts, shifted_layers

peft = pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import transformers  # noqa: E402
from peft_models import load_base  # noqa: E402

pytestmark = [pytest.mark.needs("hub"), pytest.mark.filterwarnings("ignore:`lora_bias=True` was passed")]

TOKENS = torch.randint(9, 21, (64, 16), generator=torch.Generator().manual_seed(0))
PROMPT = {"prompt": "{text} w1 {gap}", "words": ["w2", "w3"]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_language_models(tmp_path_factory.mktemp("models"))


def build(folder, name, data=CHAT, **model):
    return Experiment(
        data={"dataset": data, "clients": 2, "partition": "iid", "validation": 0.0},
        model={"name": str(folder / name) if isinstance(name, str) else name, "trained": "shifts", **model},
        training={"method": {"name": "spsa", "samples": 4}},
        federation={"rounds": 6, "cohort": 1.0, "evaluate_every": 6},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


def read_resolved(result):
    return tomllib.loads((result.folder / "resolved.toml").read_text())


def compute_logits(model):
    with torch.no_grad():
        outputs = model.eval()(TOKENS[:4])
    return getattr(outputs, "logits", outputs).float()


@pytest.mark.parametrize(("name", "layer_count"), [("llama", 7), ("gpt", 4), ("masked", 6)])
def test_shifts_of_size_one_move_the_last_hidden_state_by_its_deviation(folder, name, layer_count):
    base = transformers.AutoModel.from_pretrained(folder / name).eval()
    plain = base(TOKENS)[0].detach().flatten(0, 1)
    Shifts().choose(base)
    shifts = shifted_layers(base)
    assert len(shifts) == layer_count
    assert all(".1." in path for path in shifts)  # the upper of two blocks
    assert torch.equal(base(TOKENS)[0].flatten(0, 1), plain)

    squares = []
    for shift, unit in zip(shifts.values(), calibrate_units(base), strict=True):
        shift.unit = unit
    with torch.no_grad():
        for _ in range(50):
            for shift in shifts.values():
                shift.shift.copy_(0.01 * torch.randn_like(shift.shift))
            squares.append(((base(TOKENS)[0].flatten(0, 1) - plain) / 0.01).square().mean(0) / plain.var(0))
    assert torch.stack(squares).mean().sqrt() == pytest.approx(1, rel=0.3)


@pytest.mark.release(unless=["llama", "16-bit"])
@pytest.mark.parametrize(
    ("name", "data", "model"),
    [
        ("llama", CHAT, {}),
        ("gpt", CHAT, {}),
        ("sentiment", TEXTS, {}),
        ("masked", TEXTS, {}),
        ("masked", TEXTS, PROMPT),
        ("llama", TEXTS, PROMPT),
        ("llama", CHAT, {"frozen_dtype": "bfloat16"}),
        ("llama", CHAT, {"quantisation": "nf4"}),
        ("llama", CHAT, {"save_trained_only": True}),
    ],
    ids=["llama", "gpt", "classifier", "new-head", "prompted", "prompted-llama", "16-bit", "4-bit", "trained-only"],
)
def test_a_run_learns_and_is_replayed_resumed_and_exported_with_its_stored_units(
    folder, name, data, model, tmp_path, monkeypatch
):
    if "quantisation" in model:
        pytest.importorskip("bitsandbytes", reason='pip install ".[quantisation]" runs this test')
    rounds = 30 if data is TEXTS else 6  # classifiers learn more slowly
    experiment = build(folder, name, data, **model).replace(federation={"rounds": rounds, "evaluate_every": rounds})
    result = fedgen.run(experiment, tmp_path / "run")
    assert result.metrics["loss"] < result.initial_metrics["loss"]
    assert all(unit > 0 for unit in read_resolved(result)["model"]["trained"]["units"])

    monkeypatch.setattr(shift_units, "calibrate_units", lambda module: pytest.fail("the units are stored"))
    assert fedgen.replay(result.folder).sha256 == result.sha256
    assert (fedgen.export(result.folder, tmp_path / "export") / "README.md").exists()  # which verifies the logits
    fedgen.resume(result.folder, rounds=rounds + 1)
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.release(unless=["with-biases-name"])
@pytest.mark.parametrize("route", ["name", "object"])
@pytest.mark.parametrize("name", ["llama", "gpt"], ids=["without-biases", "with-biases"])
def test_both_exports_load_with_the_logits_of_the_run(folder, name, route, tmp_path):
    load = transformers.AutoModelForCausalLM.from_pretrained
    result = fedgen.run(build(folder, name if route == "name" else load(folder / name)), tmp_path / "run")
    logits = compute_logits(result.model())
    assert not torch.allclose(compute_logits(load(folder / name)), logits, atol=0.01)

    whole = load(fedgen.export(result.folder, tmp_path / "whole"))
    adapter = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    adapted = peft.PeftModel.from_pretrained(load(folder / name), adapter)
    torch.testing.assert_close(compute_logits(whole), logits, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(compute_logits(adapted), logits, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("name", ["masked", "llama"])
def test_the_label_words_of_a_prompt_are_no_new_head(folder, name):
    trained = Federation(build(folder, name, TEXTS, **PROMPT)).learner.model.parameters.shapes
    assert {name.rpartition(".")[2] for name in trained} == {"shift"}


@pytest.mark.release
def test_a_name_and_an_object_get_the_same_units(folder):
    module = transformers.AutoModelForCausalLM.from_pretrained(folder / "llama")
    by_name, by_object = (Federation(build(folder, model)).experiment.model.trained for model in ("llama", module))
    assert by_name == by_object
    assert not shifted_layers(module)


def test_the_calibrated_module_is_freed_before_the_run_loads_its_own(folder, monkeypatch):
    weights = []

    def calibrate(module):
        weights.extend(map(weakref.ref, module.parameters()))
        return calibrate_units(module)

    federation = Federation(build(folder, "llama"))
    uncalibrated = federation.experiment.replace(model={"trained": "shifts"})
    monkeypatch.setattr(shift_units, "calibrate_units", calibrate)
    gc.disable()  # layers with shifts are in reference cycles
    try:
        shift_units.with_shift_units(uncalibrated, federation.dataset, probe=None, on_host=True)
    finally:
        survivors = [weight for weight in weights if weight() is not None]
        gc.enable()
    assert weights
    assert not survivors


@pytest.mark.release
def test_the_head_of_a_classifier_object_is_trained_as_it_may_be_new(folder, tmp_path):
    module = transformers.AutoModelForSequenceClassification.from_pretrained(folder / "sentiment")
    result = fedgen.run(build(folder, module, TEXTS), tmp_path / "run")
    (weight,) = (each for name, each in result.model().named_parameters() if name.endswith("classifier.weight"))
    assert not torch.allclose(weight, module.classifier.weight, atol=1e-4)
    assert fedgen.export(result.folder, tmp_path / "adapter", adapter=True).exists()  # which verifies the logits


@pytest.mark.release
def test_an_object_in_4_bits_learns_and_gives_an_adapter(folder, tmp_path):
    pytest.importorskip("bitsandbytes", reason='pip install ".[quantisation]" runs this test')
    result = fedgen.run(build(folder, load_base(folder / "llama", "4-bit")), tmp_path / "run")
    assert result.metrics["loss"] < result.initial_metrics["loss"]
    adapter = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    adapted = peft.PeftModel.from_pretrained(load_base(folder / "llama", "4-bit"), adapter)
    torch.testing.assert_close(compute_logits(adapted), compute_logits(result.model()), atol=0.1, rtol=0.05)


@pytest.mark.release
@pytest.mark.parametrize(("name", "is_trained_only"), [("llama", False), ("gpt", False), ("llama", True)])
def test_a_run_starts_from_the_shifts_of_another(folder, name, is_trained_only, tmp_path):
    first = fedgen.run(build(folder, name, save_trained_only=is_trained_only), tmp_path / "first")
    second = fedgen.run(build(folder, name, weights=str(first.folder / "model.safetensors")), tmp_path / "second")
    assert second.initial_metrics["loss"] == pytest.approx(first.metrics["loss"], rel=1e-4)


@pytest.mark.release
def test_an_export_as_start_weights_is_refused_with_a_remedy_for_shifts(folder, tmp_path):
    """peft cannot merge the adapter into layers without biases."""
    result = fedgen.run(build(folder, "llama").replace(training={"optimizer": {"lr": 0.1}}), tmp_path / "run")
    adapter = fedgen.export(result.folder, tmp_path / "adapter", adapter=True)
    with pytest.raises(SettingError, match=r"shifts, name the model\.safetensors of its run"):
        Federation(build(folder, "llama", weights=str(adapter)))


def test_gradients_train_shifts_too(folder, tmp_path):
    experiment = build(folder, "llama").replace(training={"method": "fedavg"})
    result = fedgen.run(experiment, tmp_path / "run")
    assert result.metrics["loss"] < result.initial_metrics["loss"]


def test_a_model_that_cannot_be_calibrated_is_refused_with_the_reason(folder):
    with_lora = peft.get_peft_model(
        transformers.AutoModelForCausalLM.from_pretrained(folder / "llama"), peft.LoraConfig(task_type="CAUSAL_LM")
    )
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    vit = transformers.ViTForImageClassification(transformers.ViTConfig(**sizes, image_size=8, patch_size=4))
    digits = Experiment(model={"name": "mlp", "trained": "shifts"}, training={"method": "spsa"})
    experiments = {
        "an encoder and a decoder": build(folder, "t5"),
        "merge_and_unload": build(folder, with_lora),
        "no model of transformers": digits,
        "pixel_values": digits.replace(model={"name": vit, "trained": "shifts"}),
        "has 2 values": build(folder, "llama", trained={"name": "shifts", "units": [1.0, 1.0]}),
    }
    for reason, experiment in experiments.items():
        with pytest.raises(SettingError) as error:
            Federation(experiment)
        assert not missing(str(error.value), "model.trained", reason)
