"""Writes one small run of every kind with a released state of fedgen, for tests/server/store/test_stored_commands.py.

tests/stored/README.md has the command. For commits before 8b1c6849, use this file as it was at 687753d.
Without names of kinds after the folder, all of `KINDS`, a study and a run of sites are written.
"""

import shutil
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import fedgen
from fedgen.errors import SettingError

EXAMPLES = Path(__file__).parents[2] / "examples"
TABLE = {"name": "table", "path": "patients.csv", "schema": "patients.schema.toml"}
GAN = {"name": "gan", "networks": {"name": "mlp", "hidden": [4]}, "latent": 2, "output": "linear"}
GOSSIP: dict[str, Any] = {"federation": {"mode": "gossip", "rounds": 2}, "gossip": {"topology": "complete"}}
ONCE: dict[str, Any] = {"model": {}, "federation": {}}

KINDS: dict[str, dict[str, Any]] = {
    "star": {},
    "gossip": GOSSIP,
    "ticks": {
        **GOSSIP,
        "federation": {"mode": "gossip", "rounds": 14},
        "gossip": {"topology": "ring", "clock": "events"},
    },
    "ggeur": {"training": {"wrappers": [{"name": "ggeur", "epsilon": 8.0, "clip": 5.0}]}},
    "scaffold": {"training": {"method": "scaffold", "wrappers": ["worker_momentum"]}},
    "spsa": {"training": {"method": "spsa"}},
    "personal": {"training": {"method": "ditto"}, "data": {"client_test": 0.2}},
    "fedsyn": {"training": {"method": "fedsyn", "steps": 2}, "model": GAN},
    "servergen": {"training": {"method": "servergen", "steps": 2}, "model": GAN},
    "participants": {"privacy": {"epsilon": 8.0}},
    "samples": {"privacy": {"epsilon": 8.0, "unit": "sample"}},
    "local": {"privacy": {"release": "local"}},
    "secure": {"privacy": {"sums": "secure"}},
    "compressed": {"training": {"compression": "power_sgd"}},
    "buffered": {"federation": {"rounds": 2, "cohort": 1.0, "buffer": 2}, "virtual_time": {"step_s": "log_normal"}},
    "attacked": {
        "aggregation": {"rule": "centred_clipping", "f": 1},
        "byzantine": {"attack": "free_rider", "clients": 1},
    },
    "backdoor": {"aggregation": {"rule": "auto"}, "byzantine": {"attack": "backdoor", "clients": 1}},
    "foolsgold": {"aggregation": {"rule": "foolsgold"}},
    "marginals": {"training": {"method": {"name": "marginals", "epsilon": 10.0}}, **ONCE},
    "question": {"training": {"method": {"name": "question", "ask": "mean", "columns": ["age"]}}, **ONCE},
}


def experiment_of(folder: Path, tables: dict[str, Any], **runtime: str) -> fedgen.Experiment:
    data = {"dataset": TABLE, "clients": 3, "partition": "iid", "standardise": True, **tables.get("data", {})}
    usual = {"model": {"name": "logistic"}, "federation": {"rounds": 2, "cohort": 1.0}, "tracking": {"report": False}}
    here = {"backend": "serial", "data_dir": str(folder / "data"), "keep_checkpoints": 1, **runtime}
    return fedgen.Experiment(**{**usual, **tables, "data": data, "runtime": here})


def write(folder: Path, kinds: list[str]) -> None:
    (folder / "data").mkdir(parents=True)
    for name in (TABLE["path"], TABLE["schema"]):
        shutil.copy(EXAMPLES / name, folder / "data")
    for name in filter(KINDS.__contains__, kinds):
        try:
            fedgen.run(experiment_of(folder, KINDS[name]), folder / name)
        except SettingError as error:
            print(f"no {name}: {error}")
    if "study" in kinds:
        grid = {"training.optimizer.lr": [0.1, 0.5]}
        fedgen.sweep(experiment_of(folder, {}), grid=grid, seeds=1, out=folder / "study")
    if "sites" in kinds:
        write_sites(folder)
    make_portable(folder)


def make_portable(folder: Path) -> None:
    """Remove this machine's paths, the private keys and the files that a command can write again."""
    for path in folder.rglob("*"):
        if path.suffix in (".toml", ".json", ".jsonl"):
            path.write_text(path.read_text().replace(str(folder), "/stored").replace(f"{EXAMPLES.parent}/", ""))
        elif path.suffix in (".html", ".key") or path.name == ".lock":
            path.unlink()


def write_sites(folder: Path) -> None:
    """A run of three participants, of whom the folder of the first is kept."""
    import sites

    from fedgen.plugins.sites.server import participation

    home = folder / "hospitals"
    home.mkdir()
    transport = sites.MemoryTransport(
        {name: sites.site(home, name, data="../data/patients.csv") for name in sites.NAMES}
    )
    file = sites.sites_file(home)
    test = 'test = {name = "table", path = "../data/patients.csv", schema = "../data/patients.schema.toml"}'
    sites.write(file, file.read_text().replace('test = "digits"', test))
    tables = {**KINDS["samples"], "training": {"method": "ditto"}}
    # The run would record an assignment as a patch of the user's, and refuse to resume without this script.
    with patch.object(participation, "open_transport", return_value=transport):
        fedgen.run(experiment_of(folder, tables, sites=str(file)), folder / "sites")
    for name in sites.NAMES[1:]:
        shutil.rmtree(home / f"{name}.state")


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve(), sys.argv[2:] or [*KINDS, "study", "sites"])
