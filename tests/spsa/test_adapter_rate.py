"""SPSA's default rate for LoRA and shifts in a Hugging Face model: a fixed radius, and a decay."""

import tomllib
from math import sqrt

import pytest
from language_models import CHAT, TEXTS, save_language_models

import fedgen
from fedgen import Experiment
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.server.store.logs import read_events
from fedgen.spsa.default_rate import TRANSFORMER_RATE

peft = pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import transformers  # noqa: E402

pytestmark = pytest.mark.needs("hub")

ROUNDS = 4


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_language_models(tmp_path_factory.mktemp("models"))


def build(folder, trained="shifts", name="llama", data=CHAT, **training):
    return Experiment(
        data={"dataset": data, "clients": 3, "partition": "iid", "validation": 0.0},
        model={"name": str(folder / name) if isinstance(name, str) else name, "trained": trained},
        training={"method": "spsa", **training},
        federation={"rounds": ROUNDS, "cohort": 1.0, "evaluate_every": ROUNDS},
        runtime={"backend": "serial", "data_dir": str(folder)},
        tracking={"report": False},
    )


def read_rate(result):
    (rate,) = (event["rate"] for event in read_events(result.folder) if "rate" in event)
    return rate


def read_schedule(result):
    return tomllib.loads((result.folder / "resolved.toml").read_text())["training"]["schedule"]["name"]


def load_with_peft(folder, **settings):
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "llama")
    return peft.get_peft_model(base, peft.LoraConfig(r=4, lora_alpha=8, task_type="CAUSAL_LM", **settings))


@pytest.mark.release(only=["shifts", "lora"])
@pytest.mark.parametrize(
    ("trained", "radius"),
    [("shifts", 2.0), ("lora", 0.1), ({"name": "lora", "alpha": 32.0}, 0.025), ("peft", 0.1)],
    ids=["shifts", "lora", "larger-alpha", "peft"],
)
def test_adapters_take_their_fixed_radius_and_a_decay(folder, trained, radius, tmp_path):
    experiment = build(folder, "all", load_with_peft(folder)) if trained == "peft" else build(folder, trained)
    result = fedgen.run(experiment, tmp_path / "run")
    rate = read_rate(result)
    assert rate["max_step"] == pytest.approx(radius / sqrt(ROUNDS), rel=0.05)
    first_term = 3 * rate["radius"] ** 2 / (4 * rate["loss"])
    assert rate["lr"] == pytest.approx(first_term * (1 if trained == "shifts" else 16), rel=0.15)
    assert read_schedule(result) == "cosine"


@pytest.mark.release(unless=["shifts-training0-constant", "lora-training4-constant", "biases-training6-constant"])
@pytest.mark.parametrize(
    ("trained", "training", "schedule"),
    [
        ("shifts", {"schedule": "constant"}, "constant"),
        ("shifts", {"schedule": "exponential"}, "exponential"),
        ("shifts", {"optimizer": {"lr": 0.01}}, "constant"),
        ("lora", {"method": {"name": "spsa", "measure_lr": False}}, "constant"),
        ("lora", {"method": "fedavg"}, "constant"),
        ("all", {}, "constant"),
        ("biases", {}, "constant"),
    ],
)
def test_other_settings_get_no_decay(folder, trained, training, schedule):
    written = build(folder, trained, **training)
    edited = build(folder).replace(model={"trained": trained}, training=training)
    assert Federation(written).experiment.training.schedule.name == schedule
    assert Federation(edited).experiment.training.schedule.name == schedule


def test_a_constant_schedule_is_another_experiment_than_the_default(folder):
    assert build(folder).identity != build(folder, schedule="constant").identity


@pytest.mark.release
def test_adapters_beside_pretrained_weights_keep_the_limit(folder, tmp_path):
    module = load_with_peft(folder, modules_to_save=["embed_tokens"])
    result = fedgen.run(build(folder, "all", module), tmp_path / "run")
    assert read_rate(result)["lr"] <= 3 * TRANSFORMER_RATE
    assert read_schedule(result) == "constant"


@pytest.mark.parametrize(
    ("name", "trained", "is_advised"),
    [("masked", "lora", True), ("masked", "head", False), ("llama", "lora", False)],
)
def test_the_head_is_recommended_only_for_adapters_under_a_new_head(folder, name, trained, is_advised):
    federation = Federation(build(folder, trained, name, TEXTS if name == "masked" else CHAT))
    assert any('model.trained = "head"' in note for note in notes(federation)) == is_advised


@pytest.mark.release(only=["gossip"])
@pytest.mark.parametrize(
    "tables",
    [
        {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}},
        {"aggregation": {"rule": "median"}, "byzantine": {"clients": 1, "attack": "sign_flip"}},
    ],
    ids=["gossip", "shared-under-a-rule"],
)
def test_shifts_learn_without_a_server_and_under_a_rule(folder, tables, tmp_path):
    method = {"name": "spsa", "samples": 4, "shared": "aggregation" in tables}
    experiment = build(folder, method=method).replace(**tables).replace(federation={"rounds": 12})
    result = fedgen.run(experiment, tmp_path / "run")
    assert result.metrics["loss"] < result.initial_metrics["loss"] - 0.1
    assert read_schedule(result) == "cosine"
    assert fedgen.replay(result.folder).confirmed


@pytest.mark.release
def test_a_study_does_not_continue_a_run_that_has_decayed(folder, tmp_path):
    experiment = build(folder)
    fedgen.sweep(experiment, seeds=[0], out=tmp_path / "study")
    longer = experiment.replace(federation={"rounds": ROUNDS + 2})
    (run,) = fedgen.sweep(longer, seeds=[0], out=tmp_path / "study").asked
    assert fedgen.Result.open(run.folder).sha256 == fedgen.run(longer, tmp_path / "run").sha256
