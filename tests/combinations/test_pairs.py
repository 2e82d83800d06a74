"""Any two features run together correctly, or are refused before training with a message that names both.

The features come from the registry (tests/helpers/paired.py). A seeded sample has each of them once; the release test
runs all pairs, and PAIRS_SEED draws another sample.
"""

import json
import os
import random
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest
from pair_exceptions import DIVERGING_PAIRS, SLOW_PAIRS
from paired import FEATURES, KINDS, UNPAIRED_KEYS, UNPAIRED_KINDS, experiment_of, keys_of

import fedgen
from fedgen import Experiment, Result, registry
from fedgen.federation import Federation
from fedgen.server.exports.torch_program import layers_of, program_of
from fedgen.training.trainer import Trainer

pytestmark = pytest.mark.usefixtures("brief_features")

SEED = os.environ.get("PAIRS_SEED", "0")
ROUNDS, LONG_ROUNDS, SLOW_ROUNDS = 4, 30, 480

Names = tuple[str, ...]


@dataclass
class Outcome(fedgen.Observer):
    """What a run has shown. It copies the run folder in the middle, which is what a kill would leave."""

    copy: Path | None
    notes: list[str] = field(default_factory=list)
    refusal: str = ""
    plan: Any = None
    result: Any = None
    resumed: Any = None

    def start(self, plan: Any) -> None:
        self.plan = plan

    def note(self, message: str) -> None:
        self.notes.append(message)

    def round(self, record: Any) -> None:
        if self.copy and record.round == ROUNDS // 2:
            shutil.copytree(self.plan.folder, self.copy)


def run(names: Names, rounds: int = ROUNDS, resume: bool = False) -> Outcome:
    keys = keys_of(names, rounds)
    assert keys is not None
    with TemporaryDirectory() as folder:
        outcome = Outcome(Path(folder, "copy") if resume else None)
        try:
            experiment = experiment_of({**keys, "runtime.checkpoint_every": rounds // 2})
            outcome.result = fedgen.run(experiment, Path(folder, "run"), observers=[outcome])
        except fedgen.SettingError as error:
            outcome.refusal = str(error)
        assert not (outcome.refusal and outcome.plan), f"refused after training began: {outcome.refusal}"
        if outcome.copy and outcome.copy.exists():
            outcome.resumed = fedgen.resume(outcome.copy)
        if resume and outcome.result:
            check_saved_model(outcome.plan.experiment, outcome.result)
    return outcome


def check_saved_model(experiment: Experiment, result: Result) -> None:
    """The run, its export and the card agree on the accuracy, and the run says so if its headline is another."""
    has_no_export = experiment.training.effective_method.name == "local" or experiment.training.compute_loss
    if "accuracy" not in result.metrics or has_no_export:
        return

    def program_if_needed(module: Any, x: Any) -> Any:
        return None if layers_of(module, x) else program_of(module, x)  # tracing takes longer than the run

    with patch("fedgen.server.exports.export_model.program_of", program_if_needed):
        exported = fedgen.export(result.folder, result.folder.with_name("exported"))
    stated = json.loads((exported / "card.json").read_text())["metrics"]["accuracy"]
    assert stated == result.saved_metrics["accuracy"]
    assert stated == pytest.approx(result.metrics["accuracy"]) or f"{100 * stated:.2f} %" in result.message
    data = Federation(experiment).dataset
    x = data.test_x if data.scaling is None else data.scaling.restored(data.test_x)
    for folder in (result.folder, exported):
        predicted = fedgen.predict(folder, x).probabilities.argmax(1)
        assert (predicted == data.test_y.numpy()).mean() == pytest.approx(stated)


@cache
def run_alone(name: str, rounds: int = ROUNDS) -> Result:
    outcome = run((name,), rounds)
    assert not outcome.refusal, f"{name} is refused by itself; give it PARAMETERS or NEEDS in paired.py"
    result: Result = outcome.result
    return result


SYNONYMS = {
    "mode": "gossip|without a server",
    "trained": r"frozen|\btrain(s|ed|able)?\b",
    "norm": "running",
    "name": "running|norm",
    "dataset": "samples of|samples are|samples have|classes",
    "feature_skew": "those of the data",
    "networks": "model.output|fedsyn",
}
"""Key -> how else a message may refer to it."""


def is_named(name: str, message: str) -> bool:
    """Return whether a message names a key or the component of a feature."""
    words = [name.rpartition(".")[2], *(key.partition(".")[2] for key in FEATURES[name].keys)]
    return any(re.search(f"{word}|{SYNONYMS.get(word, word)}", message) for word in words)


def is_noted(names: Names, outcome: Outcome) -> bool:
    return any(all(is_named(name, note) for name in names) for note in outcome.notes)


def fingerprint(result: Result) -> tuple[object, ...]:
    rounds = [(record.bytes, record.simulated_s, record.clients) for record in result.records]
    return result.sha256, result.client_sha256, rounds, (result.privacy or {}).get("epsilon")


def check_completion(names: Names, outcome: Outcome) -> None:
    records = outcome.result.records
    assert not any(record.clients.failed for record in records)
    assert not all(record.skipped for record in records) or "byzantine.clients" in keys_of(names, ROUNDS), records
    if not outcome.plan.experiment.byzantine.clients:
        assert not any(record.clients.rejected for record in records)


def check_resume(names: Names, outcome: Outcome) -> None:
    if outcome.plan.experiment.federation.rounds:
        assert fingerprint(outcome.resumed) == fingerprint(outcome.result)


CHANGE_THE_MODEL = ("method.", "compression.", "release.", "augmentation.", "server_optimizer.", "wrapper.ggeur")
CHANGE_THE_MODEL += (
    "optimizer.",
    "subset.",
    "fit",
    "server_function",
    "bf16",
    "label_smoothing",
    "client_level",
    "unlearning",
)


def check_effect(names: Names, outcome: Outcome) -> None:
    """A feature changes the result of the other one, or a note says that it does not."""
    for name, other in (names, names[::-1]):
        noted = any("no effect" in note and is_named(name, note) for note in outcome.notes)
        if name.startswith(CHANGE_THE_MODEL) and not noted:
            assert fingerprint(outcome.result) != fingerprint(run_alone(other)), f"{name} has no effect"


def check_bytes(names: Names, outcome: Outcome) -> None:
    """Whoever sends is counted, and compression shortens the messages."""

    def per_sender(result: Result) -> list[float]:
        senders = [(each, each.clients.admitted + each.clients.rejected) for each in result.records if each.round >= 0]
        return [record.bytes.up / count for record, count in senders if count]

    experiment = outcome.plan.experiment
    if experiment.federation.mode == "star":
        assert all(per_sender(outcome.result)) != (experiment.training.effective_method.name == "local")
        if experiment.compresses:
            (other,) = (name for name in names if not name.startswith("compression."))
            is_shorter = max(per_sender(outcome.result), default=0) < min(per_sender(run_alone(other)), default=1)
            assert is_shorter or any("uncompressed" in note for note in outcome.notes)


def check_epsilon(names: Names, outcome: Outcome) -> None:
    """The target holds, and the ledger charges at least one release per round to a client that takes part in all."""
    experiment = outcome.plan.experiment
    if (target := experiment.privacy.epsilon) is not None:
        assert 0 < outcome.result.privacy["epsilon"][experiment.privacy.unit] <= target * 1.001
    if target is not None and experiment.privacy.unit == "participant":
        assert outcome.result.privacy["releases"][-1]["times"] >= ROUNDS


def check_time(names: Names, outcome: Outcome) -> None:
    """With a second per step and equal links, a synchronous round takes its real steps, a download and an upload."""
    others = {key for name in names if name != "clock" for key in FEATURES[name].keys}
    waits = ("virtual_time.", "faults.", "federation.mode", "federation.selection", "byzantine.")
    if "clock" not in names or any(key.startswith(waits) for key in others):
        return
    steps: Counter[int] = Counter()

    def train(trainer: Trainer, block: Any, *arguments: Any, **named: Any) -> Any:
        trained = original(trainer, block, *arguments, **named)
        if block.round == ROUNDS - 1 and "finetune" not in names:
            steps.update(dict(zip(block.clients.tolist(), trained.steps.tolist(), strict=True)))
        return trained

    original = Trainer.train
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Trainer, "train", train)
        patch.setattr(Trainer, "add", lambda *arguments: None)
        records = run(names).result.records
    if steps:  # a method may take its steps without the trainer
        before, last = records[-2:]
        links = (last.bytes.up / 10_000 + last.bytes.down / 40_000) / last.clients.admitted
        longest = max(count for client, count in steps.items() if client < outcome.plan.experiment.data.clients)
        assert last.simulated_s - before.simulated_s == pytest.approx(longest + links, rel=0.02)


def check_learning(names: Names, outcome: Outcome) -> None:
    """The pair does not diverge, and is not far below the worse of its features, unless the run says so."""
    if is_noted(names, outcome) or not all(FEATURES[name].learns for name in names):
        return
    result = run(names, SLOW_ROUNDS if names in SLOW_PAIRS else LONG_ROUNDS).result
    assert result.state == "completed", f"the longer run ends as {result.state}: {result.message}"
    accuracy = result.metrics["accuracy"]
    if accuracy < 0.5:
        worse = min(run_alone(name, LONG_ROUNDS).metrics["accuracy"] for name in names)
        assert accuracy >= min(0.5 * worse, worse - 0.2), f"it reaches {accuracy:.2f}, and each alone {worse:.2f}"


def check_pair(names: Names) -> None:
    outcome = run(names, resume=True)
    if outcome.refusal:
        assert all(is_named(name, outcome.refusal) for name in names), outcome.refusal
        return
    if names in DIVERGING_PAIRS:
        assert outcome.result.state == "degraded"
        return
    for check in (check_completion, check_resume, check_effect, check_bytes, check_epsilon, check_time, check_learning):
        check(names, outcome)


@cache
def all_pairs() -> list[Names]:
    names = sorted(FEATURES)
    pairs = ((first, second) for place, first in enumerate(names) for second in names[place + 1 :])
    return [pair for pair in pairs if keys_of(pair, ROUNDS) is not None]


def sample() -> Iterator[Names]:
    """Yield pairs that have each feature once. A new feature changes few of the other pairs."""
    left = set(FEATURES)
    pairs = sorted(all_pairs(), key=lambda pair: random.Random(f"{SEED} {pair}").random())
    for needed in (2, 1):
        for pair in pairs:
            if len(left & {*pair}) >= needed:
                left -= {*pair}
                yield pair


@pytest.mark.ci
@pytest.mark.parametrize("names", [*sample()], ids="+".join)
def test_a_sample_of_feature_pairs_runs_or_is_refused(names: Names) -> None:
    check_pair(names)


@pytest.mark.release
@pytest.mark.parametrize("first", FEATURES)
def test_every_feature_pair_runs_or_is_refused(first: str) -> None:
    faults = {}
    for names in (pair for pair in all_pairs() if pair[0] == first):
        try:
            check_pair(names)
        except (AssertionError, fedgen.FedgenError) as error:
            faults["+".join(names)] = str(error).partition("\n")[0]
    assert not faults, "\n".join(f"{pair}: {fault}" for pair, fault in faults.items())


@pytest.mark.ci
@pytest.mark.parametrize("lr", [0.01, 1e6])
def test_a_pair_that_learns_too_slowly_or_diverges_fails(lr, monkeypatch):
    def keys_with_fault(names, rounds, keys_of=keys_of):
        return keys_of(names, rounds) | ({"training.optimizer": {"lr": lr}} if len(names) == 2 else {})

    monkeypatch.setitem(globals(), "keys_of", keys_with_fault)
    with pytest.raises(AssertionError):
        check_learning(("method.fednova", "rule.median"), Outcome(None))


def test_a_note_on_another_setting_does_not_name_lora():
    assert not is_named("subset.lora", "lower training.optimizer.lr")
    assert is_named("subset.lora", "with model.trained")


def test_the_exceptions_name_existing_pairs():
    for pair in {*SLOW_PAIRS, *DIVERGING_PAIRS}:
        assert pair == tuple(sorted(pair))
        assert keys_of(pair, ROUNDS) is not None


def test_no_kind_or_key_is_forgotten() -> None:
    """A new kind of component or a new key is either paired in paired.py, or listed as needing no pairs."""
    assert KINDS.keys() | UNPAIRED_KINDS == registry.HOMES.keys()
    tables = Experiment.model_fields.keys() - {"experiment", "runtime", "tracking"}
    keys = {f"{table}.{key}" for table in tables for key in type(getattr(Experiment(), table)).model_fields}
    unpaired = {f"{table}.{key}" for table, names in UNPAIRED_KEYS.items() for key in names.split()}
    assert keys - unpaired - {key for feature in FEATURES.values() for key in feature.keys} == set()
