"""Checks and runs the three stages, each from the result of the one before."""

import hashlib
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import fedgen
from fedgen.data.dataset import Dataset

HERE = Path(__file__).resolve().parent
GENERATOR, CLASSIFIER, ADAPTATION = (HERE / f"{name}.toml" for name in ("1-generator", "2-classifier", "3-adaptation"))

Changes = dict[str, Any]
"""Values that replace those of a stage's file, by dotted key."""

TEN_PEERS: Changes = {"data.clients": 10, "byzantine.clients": 2, "aggregation.f": 2}
QUICK: dict[Path, Changes] = {
    GENERATOR: {**TEN_PEERS, "federation.rounds": 2, "training.method.judged": 300},
    CLASSIFIER: {**TEN_PEERS, "federation.rounds": 36, "federation.evaluate_every": 9},
    ADAPTATION: {**TEN_PEERS, "federation.rounds": 20},
}
"""The changes of the quick mode, by file."""


@dataclass(frozen=True)
class Stages:
    """The stages' runs below `out`.

    Attributes:
        domains: The changes to `data.dataset` before the shift, and after it.
        changes: The user's changes to every stage, which take precedence over `domains` and `quick`. Those to
            `model.networks` concern only the generator.
        quick: Whether the stages are shortened by `QUICK`.
    """

    out: Path
    domains: tuple[Changes, Changes]
    changes: Changes
    quick: bool = False

    def check(self) -> None:
        """Raise SettingError if a stage could not begin, or if the data of the two domains do not fit together."""
        before, after = self.domains
        datasets = []
        for file, domain in ((GENERATOR, before), (CLASSIFIER, before), (ADAPTATION, after)):
            experiment = self._load(file, domain, {"data.synthetic": {}, "model.weights": None})
            try:
                fedgen.check(experiment)
                datasets.append(fedgen.load_data(experiment))
            except fedgen.SettingError as error:
                raise fedgen.SettingError(f"{file.name}: {error}") from error
        check_shift(datasets[0], datasets[-1])

    def generator(self, changes: Changes) -> fedgen.Result:
        return self._run(self._load(GENERATOR, self.domains[0], changes))

    def classifier(self, generator: fedgen.Result | None, changes: Changes) -> fedgen.Result:
        if generator is None:
            return self._run(self._load(CLASSIFIER, self.domains[0], {"data.synthetic": {}, **changes}))
        start = {**self.domains[0], "data.synthetic.generator": str(generator.folder)}
        return self._run(self._load(CLASSIFIER, start, changes))

    def adaptation(self, classifier: fedgen.Result, changes: Changes, file: Path = ADAPTATION) -> fedgen.Result:
        """Run stage 3, or another `file` on its data."""
        start = {**self.domains[1], "model.weights": str(classifier.folder)}
        if file != ADAPTATION:
            dataset = self._load(ADAPTATION, self.domains[1], {}).data.dataset
            start |= {f"data.dataset.{key}": value for key, value in dataset.model_dump().items()}
        return self._run(self._load(file, start, changes))

    def _load(self, file: Path, inputs: Changes, changes: Changes) -> fedgen.Experiment:
        shorter = QUICK[file] if self.quick else {}
        common = {key: value for key, value in self.changes.items() if file == GENERATOR or "model.networks" not in key}
        return fedgen.load_experiment(file, merge_changes(inputs, shorter, common, changes))

    def _run(self, experiment: fedgen.Experiment) -> fedgen.Result:
        """Run a stage in a folder that is named after its settings and data. An earlier run is reused, or resumed."""
        digest = hash_settings_and_data(experiment)
        folder = self.out / f"{experiment.experiment.name}-{digest[:8]}-{experiment.federation.rounds}"
        if folder.exists() and (result := fedgen.Result.open(folder)).state in ("completed", "degraded"):
            return result
        if folder.exists():
            return fedgen.resume(folder, observers=[Progress()], progress=False)
        return fedgen.run(experiment, folder, observers=[Progress()], search_path=[str(HERE)], progress=False)


class Progress(fedgen.Observer):
    """Prints the notes of a run, and its evaluated rounds."""

    def start(self, plan: fedgen.Plan) -> None:
        self.rounds = plan.rounds

    def round(self, record: fedgen.RoundRecord) -> None:
        if not record.evaluated:
            return
        accuracy = record.metrics.get("accuracy")
        score = "" if accuracy is None else f": accuracy {accuracy:.1%}"
        print(f"  round {record.round + 1} of {self.rounds}{score}", file=sys.stderr)


def hash_settings_and_data(experiment: fedgen.Experiment) -> str:
    data = fedgen.load_data(experiment)
    digest = hashlib.sha256(experiment.identity.encode())
    for values in (data.x, data.y, data.test_x, data.test_y):
        for start in range(0, len(values), 1000):  # large data sets are read on demand
            digest.update(values[start : start + 1000].numpy().tobytes())
    return digest.hexdigest()


def merge_changes(*layers: Changes) -> Changes:
    """Merge changes by dotted key. A later one replaces the earlier ones of its key, and of the keys below it."""
    merged: Changes = {}
    for layer in layers:
        below = tuple(f"{key}." for key in layer)
        merged = {key: value for key, value in merged.items() if not key.startswith(below)} | layer
    return merged


def check_shift(before: Dataset, after: Dataset) -> None:
    """Raise SettingError unless one classifier can serve both domains."""
    if len(before.classes) < 2:
        raise fedgen.SettingError(f"{before.name} has only one class; a classifier needs a folder for each of several")
    for one, other in ((before, after), (after, before)):
        if missing := [name for name in one.classes if name not in other.classes]:
            raise fedgen.SettingError(
                f"both domains need the same classes, but {other.name} lacks {', '.join(map(repr, missing[:5]))}"
                f"{' and others' * (len(missing) > 5)}; add or rename its class folders"
            )
    if before.input_shape != after.input_shape:
        shapes = " and ".join(str(list(each.input_shape)) for each in (before, after))
        raise fedgen.SettingError(f"both domains need images of one shape, and have {shapes}")
