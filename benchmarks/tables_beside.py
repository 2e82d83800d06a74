"""Synthetic rows of ordinary tables, from 5 and 100 participants, beside systems that have all rows in one place.

python -m benchmarks.tables_beside [--tiny] [--peers FOLDER] [--tables NAME ...] [--systems NAME ...] [SEED ...]

Every system gets the columns as fedgen prepares them from the schema that `fedgen describe` drafts: formulas are
computed after the draw, and a date that follows another one is the time between them.  AIM and MST get, without noise,
the parts in which equally many rows lie; the copula and CTGAN, which have no epsilon, get all numbers.  FOLDER is an
environment with mbi, copulas, ctgan and statsmodels; --tiny runs fedgen alone on the two smallest tables.
"""

import argparse
import csv
import json
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from time import process_time

import numpy as np

from benchmarks.helpers.harness import header, measured, python_of_peers, spread, table
from benchmarks.helpers.small_tables import MADE_UP, PUBLIC, Cells, Sample, sample_of
from fedgen import Experiment, evaluate_samples, load_generator, registry, run
from fedgen.contracts.dataset import Dataset
from fedgen.parameters import Array
from fedgen.plugins.tables.cells import cells_of, fill_in
from fedgen.plugins.tables.drafting.draft import draft_schema
from fedgen.plugins.tables.schema import Schema
from fedgen.plugins.tables.synthetic.drawn_schema import drawn_schema, grids_of
from fedgen.plugins.tables.synthetic.grid import ColumnGrid

SCORES = ("quality", "all_pairs_shared_edges", "tstr_auc")
EPSILONS = ("none", 10.0, 3.0, 1.0)
PARTS = 32
"""Into which AIM and MST get numbers cut, as fedgen has it at most."""

MEGABYTES = 4.0
"""The largest model of AIM."""

SYSTEMS = ("fedgen, 5", "fedgen, 100", "AIM", "MST", "copula", "CTGAN")
WITHOUT_NOISE = ("copula", "CTGAN")


@dataclass(frozen=True)
class Files:
    """A table and its schema, as a user has them."""

    folder: Path
    sample: Sample

    @classmethod
    def written(cls, folder: Path, sample: Sample) -> Files:
        for name, cells in (("real", sample.real), ("test", sample.test)):
            with (folder / f"{name}.csv").open("w", newline="") as file:
                lines = csv.writer(file)
                lines.writerow(cells)
                lines.writerows(zip(*cells.values(), strict=True))
        (folder / "schema.toml").write_text(str(draft_schema(folder / "real.csv", sample.label)))
        return cls(folder, sample)

    @cached_property
    def keys(self) -> Mapping[str, object]:
        """Of the data set.  Test rows may lie beyond the ranges that were drafted for the others."""
        return {"path": str(self.folder / "real.csv"), "schema": str(self.folder / "schema.toml"), "test": 0.01}


def of_fedgen(files: Files, seed: int, epsilon: object, participants: int, rows: int = 0) -> tuple[Cells, float]:
    """Synthetic rows, as many as the table has unless given, and the CPU seconds of the run."""
    experiment = Experiment(
        experiment={"seed": seed},
        data={"dataset": {"name": "table", **files.keys}, "clients": participants, "partition": "iid"},
        training={"method": {"name": "marginals", "epsilon": epsilon}},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    with tempfile.TemporaryDirectory() as folder:
        began = process_time()
        run(experiment, Path(folder) / "run")
        spent = process_time() - began
        generator = load_generator(Path(folder) / "run")
        return dict(generator.table(generator.sample(rows or files.sample.rows, seed=seed))), spent


class Prepared:
    """The rows of a table as codes, and the way back."""

    def __init__(self, files: Files) -> None:
        checked = registry.parameters(registry.find("dataset", "table")).model_validate(files.keys)
        data: Dataset = registry.build("dataset", "table", checked.model_dump()).load(files.folder)
        assert data.schema is not None
        self.schema: Schema = drawn_schema(data.schema, private=True)
        self.grids = grids_of(self.schema)
        self.features = data.x.shape[1]
        x = data.x.numpy()
        self.places = {grid.column.name: grid.places(x) for grid in self.grids}
        self.places[files.sample.label] = data.y.numpy()
        self.named = [files.sample.label, *(grid.column.name for grid in self.grids if grid.named)]
        self.values = {name: np.unique(own) for name, own in self.places.items() if name not in self.named}
        self.values = {name: values for name, values in self.values.items() if len(values) <= PARTS}
        for name, values in self.values.items():  # numbers of a few values, such as doses, are as good as names
            self.places[name] = np.searchsorted(values, self.places[name])
            self.named.append(name)
        self.edges = {name: self._edges(name, own) for name, own in self.places.items()}

    def _edges(self, name: str, places: Array) -> Array:
        """Where parts with as many rows begin, and the end of the last; values that fill a part have one."""
        if name in self.named:
            return np.arange(places.max() + 2)
        ends = np.quantile(places, np.arange(PARTS) / PARTS).astype(np.int64)
        values, rows = np.unique(places, return_counts=True)
        frequent = values[rows * PARTS >= len(places)]
        found: Array = np.unique(np.concatenate([ends, frequent, frequent + 1, [places.max() + 1]]))
        return found

    def codes(self, whole: bool) -> dict[str, Array]:
        """whole: numbers by themselves, and not the part in which they lie."""
        if whole:
            return self.places
        return {name: np.searchsorted(self.edges[name], own, "right") - 1 for name, own in self.places.items()}

    def rows(self, codes: Mapping[str, Array], whole: bool, label: str, random: np.random.Generator) -> Cells:
        """The inverse; any place of a part is as likely."""
        places = dict(codes)
        if not whole:
            places = {
                name: random.integers(self.edges[name][own], self.edges[name][own + 1]) for name, own in codes.items()
            }
        places |= {name: values[np.rint(places[name]).astype(np.int64)] for name, values in self.values.items()}
        y = places.pop(label).astype(np.int64)
        x = np.zeros((len(y), self.features))
        for grid in self._in_order():
            grid.put(np.rint(places[grid.column.name]).astype(np.int64).clip(0, grid.end - 1), x)
        fill_in(self.schema, x, y)
        return cells_of(self.schema, x, y)

    def _in_order(self) -> list[ColumnGrid]:
        """Each behind those near which it lies."""
        order: list[ColumnGrid] = []
        while left := [grid for grid in self.grids if grid not in order]:
            waiting = {grid.column.name for grid in left}
            order += [grid for grid in left if not waiting & grid.lower]
        return order


def of_peer(system: str, files: Files, seed: int, epsilon: object, python: Path) -> tuple[Cells, float]:
    prepared = Prepared(files)
    whole = system in WITHOUT_NOISE
    codes = prepared.codes(whole)
    sizes = {name: len(prepared.edges[name]) - 1 for name in codes}
    settings = {"seed": seed, "rows": files.sample.rows, "named": prepared.named, "megabytes": MEGABYTES}
    settings |= {} if whole else {"epsilon": epsilon, "delta": 1e-5}
    words = ["benchmarks.peers.without_noise", system.lower()] if whole else [f"benchmarks.peers.{system.lower()}"]
    with tempfile.TemporaryDirectory() as folder:
        work, drawn = Path(folder) / "work.npz", Path(folder) / "rows.npz"
        held = {f"codes/{name}": own for name, own in codes.items()}
        np.savez(work, settings=json.dumps(settings), sizes=json.dumps(sizes), **held)  # type: ignore[arg-type]
        found = measured(python, *words, str(work), str(drawn))
        with np.load(drawn) as file:
            rows = prepared.rows(dict(file), whole, files.sample.label, np.random.default_rng(seed))
            return rows, found["seconds"]


def made(system: str, files: Files, seed: int, epsilon: object, python: Path | None) -> tuple[Cells, float] | None:
    """None where the system does not run this epsilon."""
    if system.startswith("fedgen"):
        return of_fedgen(files, seed, epsilon, int(system.rpartition(" ")[2]))
    if python is None or (system in WITHOUT_NOISE) != (epsilon == "none"):
        return None
    return of_peer(system, files, seed, epsilon, python)


def lines_of(
    name: str, systems: Sequence[str], seeds: Sequence[int], python: Path | None, affairs: Path
) -> list[list[str]]:
    """The table has the same rows for every seed, and other noise, participants and draws."""
    lines = []
    with tempfile.TemporaryDirectory() as folder:
        files = Files.written(Path(folder), sample_of(name, 0, affairs))
        for epsilon in EPSILONS:
            for system in systems:
                found = [each for seed in seeds if (each := made(system, files, seed, epsilon, python)) is not None]
                if not found:
                    continue
                judged = [
                    evaluate_samples(rows, files.sample.real, files.sample.test, label=files.sample.label)
                    for rows, _ in found
                ]
                cells = [spread([each[score] for each in judged], 3) for score in SCORES]
                lines.append([name, str(epsilon), system, *cells, spread([spent for _, spent in found], 0)])
                print("|", " | ".join(lines[-1]), "|", flush=True)
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tiny", action="store_true", help="fedgen alone, on the two smallest tables")
    parser.add_argument("--peers", type=Path, help="environment of the other systems")
    parser.add_argument("--tables", nargs="+", choices=[*MADE_UP, *PUBLIC], help="default: all")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="default: all")
    parser.add_argument("seeds", type=int, nargs="*", metavar="SEED", help="default: 1 2 3")
    given = parser.parse_args()
    seeds = given.seeds or ([1] if given.tiny else [1, 2, 3])
    names = given.tables or (["study", "people"] if given.tiny else [*MADE_UP, *PUBLIC])
    python = None if given.tiny or not given.peers else python_of_peers(given.peers)
    with tempfile.TemporaryDirectory() as folder:
        if python is not None and "affairs" in names:
            taken = (
                "import statsmodels.api as s, sys; s.datasets.fair.load_pandas().data.to_csv(sys.argv[1], index=False)"
            )
            subprocess.run([str(python), "-c", taken, str(Path(folder) / "affairs.csv")], check=True)
        lines = [line for name in names for line in lines_of(name, given.systems, seeds, python, Path(folder))]
    print(header(f"python -m benchmarks.tables_beside {' '.join(sys.argv[1:])}"), end="\n\n")
    print(table(["table", "epsilon", "system", "quality", "all pairs", "AUC", "CPU s"], lines))


if __name__ == "__main__":
    main()
