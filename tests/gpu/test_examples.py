"""The README's programs, the examples and the paper studies complete on one GPU with device = "auto".

Each is cut to two rounds and a few hundred samples. Copies from the data directory replace the sets to be downloaded.
"""

import gzip
import json
import re
import runpy
import sys
import tarfile
import tomllib
from functools import partial

import pytest
from on_gpus import needs_two_gpus
from paths import HELPERS, ROOT

import fedgen
from fedgen.files.keys import ABSENT, get
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.sweep import run_sweep
from fedgen.settings.parsing import set_in

EXAMPLES = ROOT / "examples"
ARCHIVES = {"cifar10_jpeg": 100, "cifar100_jpeg": 100, "pacs": 20}
"""Folder of images -> one in how many is kept."""
TEXTS = {"banking77/*.csv": 16, "gsm8k/*.gz": 200, "sst2/sentence/*.gz": 20, "sst2/glue_phrase/*.gz": 50}
"""Files of texts -> one in how many lines is kept."""
WHOLE = ("mnist", "office_caltech10", "usps")
needs_data = pytest.mark.needs(data=[*ARCHIVES, *WHOLE, "adult", "banking77", "gsm8k", "sst2"])


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(HELPERS)
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)  # starting its thread can deadlock with a garbage collection


@pytest.fixture
def small_data(data_dir, tmp_path_factory):
    """Return a data directory with a part of the images and texts."""
    folder = tmp_path_factory.getbasetemp() / "small-data"
    if folder.exists():
        return folder
    folder.mkdir()
    for name in WHOLE:
        (folder / name).symlink_to(data_dir / name)
    (folder / "adult").mkdir()
    people = gzip.decompress((data_dir / "adult/adult.csv.gz").read_bytes()).splitlines(keepends=True)
    (folder / "adult/adult.data").write_bytes(b"".join(people[1:601]))
    (folder / "adult/adult.test").write_bytes(b"".join(people[601:801]))
    for name, every in ARCHIVES.items():
        with tarfile.open(next((data_dir / name).glob("*.tar.xz"))) as archive:
            images = [member for member in archive if member.isfile()]
            archive.extractall(folder / name, images[::every], filter="data")
    for pattern, every in TEXTS.items():
        for file in data_dir.glob(pattern):
            read = gzip.open if file.suffix == ".gz" else open
            (copy := folder / file.relative_to(data_dir)).parent.mkdir(parents=True, exist_ok=True)
            with read(file, "rb") as whole, read(copy, "wb") as part:
                part.writelines([line for line in whole if line.count(b'"') % 2 == 0 or b"{" in line][::every])
    return folder


def few_of(dataset, data_dir):
    """Return what replaces a data set: a part of it, or of its copy."""
    table = {"name": dataset} if isinstance(dataset, str) else dataset
    copies = {"cifar10": "cifar10_jpeg", "uoft-cs/cifar100": "cifar100_jpeg", "flwrlabs/pacs": "pacs"}
    if table["name"] in copies:
        return {"name": "images", "path": copies[table["name"]]}
    if table["name"] == "encoded":
        small_images = {"parameters": {"size": 56}} if "dinov2" in table["encoder"] else {}
        return table | small_images | {"dataset": few_of(table["dataset"], data_dir)}
    if table["name"] in ("subset:Subset", "fedsyn_mnist:FewOfMnist", "mnist", "banking77"):
        inner = table.get("dataset", "mnist") if ":" in table["name"] else table
        inner = {"name": inner} if isinstance(inner, str) else inner
        return {
            "name": "on_gpus:Few",
            "dataset": inner,
            "folder": str(data_dir) if inner["name"] == "banking77" else "",
        }
    return table


AT_MOST = {
    "federation.rounds": 2,
    "training.epochs": 1,
    "training.steps": 2,
    "training.batch_size": 16,
    "training.micro_batch_size": 8,
    "training.method.judged": 100,
    "training.method.samples": 1,
    "training.server.steps": 2,
    "data.partition.per_class": 50,
}


def cut(tables, data_dir):
    """Cut an experiment's tables in place."""
    for key, most in AT_MOST.items():
        if (value := get(tables, key)) is not ABSENT and value is not None:
            set_in(tables, key, min(value, most))
    data = tables.setdefault("data", {})
    if "dataset" in data:
        data["dataset"] = few_of(data["dataset"], data_dir)
    if 0 < data.get("validation", 0) < 0.1:
        data["validation"] = 0.1
    if get(tables, "training.method.name") != "marginals":
        tables.setdefault("federation", {}).setdefault("rounds", 2)
    if get(tables, "gossip.clock") == "events":
        tables["federation"]["rounds"] = 14  # ticks, in which each peer trains once
    if get(tables, "training.method.classifiers") == ["cnn"]:  # which would train for minutes on the CPU
        set_in(tables, "training.method.classifiers", ["knn"])
    set_in(tables, "training.device", "auto")
    return tables


def cases_of(tables, name):
    """Return the cut tables of a study's first run, and of each that has a new label, rule, method or attack."""
    sweep = parse_sweep(tables.pop("sweep", {}) | {"seeds": 1}, name)
    seen, cases = set(), []
    for run in plan_runs(tables, sweep, name):
        experiment = run.experiment
        label = re.sub(r", tuned|[\d.]+", "", experiment.experiment.label or "")
        parts = experiment.aggregation.rule, experiment.training.method, experiment.byzantine.attack
        traits = {label, str(experiment.data.dataset), *(part.name for part in parts)}
        if traits - seen:
            seen |= traits
            cases.append(case := json.loads(json.dumps(tables)))
            for key, value in run.point.items():
                set_in(case, key, value)
    return cases


def assert_trained_on_gpu(folder):
    result = fedgen.Result.open(folder)
    assert result.state in ("completed", "degraded"), result.message  # two rounds may learn next to nothing
    assert not any(record.clients.failed or record.skipped for record in result.records), result.message
    assert tomllib.loads((folder / "resolved.toml").read_text())["training"]["device"].startswith("cuda")


def flattened(tables):
    return {f"{name}.{key}": value for name, table in tables.items() for key, value in table.items()}


def run_file(file, data_dir, small_data, out, **tracking):
    """Run the cut cases of a file, as one study if it has any."""
    tables = tomllib.loads(file.read_text())
    shown = tables.get("sweep")
    search_path = [str(file.parent), str(HELPERS)]
    fedgen.registry.search_in(search_path)
    beside = [path.name for path in file.parent.iterdir() if path.suffix in (".csv", ".toml", ".safetensors")]
    for name in beside:
        (out / name).symlink_to(file.with_name(name))
    cases = [cut(case, data_dir) for case in cases_of(tables, file.name)][: MOST_CASES.get(file.stem)]
    common = {"runtime": {"data_dir": str(small_data)}, "tracking": {"report": False, **tracking}}
    if shown is None:
        [case] = cases
        tables = {name: case.get(name, {}) | common.get(name, {}) for name in case | common}
        fedgen.run(fedgen.Experiment(**tables), out / "runs" / "only", search_path=search_path)
    else:
        sweep = {key: shown[key] for key in ("against", "target") if key in shown}
        sweep["list"] = [flattened(case) | {"experiment.label": str(number)} for number, case in enumerate(cases)]
        study = run_sweep({**common, "sweep": sweep}, file.name, out, StudyOptions("auto", search_path))
        assert len(study.runs) == len(cases), [run.message for run in study.planned]
    for folder in (out / "runs").iterdir():
        assert_trained_on_gpu(folder)


MOST_CASES = {"flag": 2, "one-byte-spsa": 1}
"""Their other cases are those of the small studies, with models that take minutes on the emulator."""
IN_CI = ("own_parts", "fedproto", "fedsyn", "gossip")
FILES = [
    str(file.relative_to(EXAMPLES).with_suffix(""))
    for file in sorted(EXAMPLES.rglob("*.toml"))
    if not file.name.endswith(".schema.toml")
    and file.parent.name != "five_methods"
    and file.name != "spsa-7b.toml"  # test_large_language_models.py runs it with a tiny model
]


@pytest.mark.ci
@needs_data
@pytest.mark.usefixtures("one_gpu", "brief_features", "empty_pdfs")
@pytest.mark.parametrize(
    "name", [name if name in IN_CI else pytest.param(name, marks=pytest.mark.release) for name in FILES]
)
def test_an_experiment_file_completes(name, data_dir, small_data, tmp_path, monkeypatch):
    if name == "ggeur-pictures":
        run_script(EXAMPLES / "digit_folders.py", monkeypatch, "digits")
    run_file(EXAMPLES / f"{name}.toml", data_dir, small_data, tmp_path)


@pytest.mark.release
@needs_data
@needs_two_gpus
@pytest.mark.usefixtures("empty_pdfs")
def test_a_paper_study_uses_two_gpus(data_dir, small_data, tmp_path, monkeypatch):
    monkeypatch.setenv("GPU_LOG", str(seen := tmp_path / "seen"))
    run_file(EXAMPLES / "papers/flag-small.toml", data_dir, small_data, tmp_path, observers=["on_gpus:GpuLog"])
    assert len(set(seen.read_text().split())) == 2


def run_script(path, monkeypatch, *arguments):
    monkeypatch.syspath_prepend(path.parent)
    monkeypatch.setattr(sys, "argv", [str(path), *arguments])
    runpy.run_path(str(path), run_name="__main__")


@pytest.fixture
def cut_programs(one_gpu, monkeypatch, tmp_path):
    """Let `run` and `sweep` cut their experiments and choose the device "auto", and check the runs afterwards."""

    def call(function, experiment, *arguments, **options):
        changes = {"training": {"device": "auto"}, "federation": {"rounds": 2}}
        return function(experiment.replace(**changes), *arguments, **options)

    for name in ("run", "sweep"):
        monkeypatch.setattr(fedgen, name, partial(call, getattr(fedgen, name)))
    yield
    folders = [file.parent for file in tmp_path.rglob("resolved.toml")]
    assert folders
    for folder in folders:
        assert_trained_on_gpu(folder)


@pytest.mark.release
@pytest.mark.usefixtures("cut_programs", "empty_pdfs")
def test_the_programs_of_the_readme_complete():
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    exec("\n".join(blocks), {"__name__": "__main__"})


@pytest.mark.release
@pytest.mark.usefixtures("cut_programs", "empty_pdfs")
def test_the_notebook_completes():
    cells = json.loads((EXAMPLES / "notebook.ipynb").read_text())["cells"]
    exec("\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"), {"__name__": "__main__"})


@pytest.mark.ci
@pytest.mark.release(only=["own_gan"])
@pytest.mark.usefixtures("cut_programs", "brief_features")
@pytest.mark.parametrize("name", ["own_gan", "own_module", "python_api", "regression"])
def test_a_script_completes(name, monkeypatch):
    run_script(EXAMPLES / f"{name}.py", monkeypatch)


@pytest.mark.release
@pytest.mark.usefixtures("one_gpu", "brief_features")
def test_the_example_of_the_five_methods_completes(tmp_path, monkeypatch):
    settings = "--set", "training.device=auto", "--set", "federation.rounds=2"
    run_script(EXAMPLES / "five_methods/run.py", monkeypatch, "--quick", *settings)
    folders = [file.parent for file in tmp_path.rglob("resolved.toml")]
    assert len(folders) == 4
    for folder in folders:
        assert_trained_on_gpu(folder)


@pytest.mark.release
@pytest.mark.usefixtures("one_gpu", "empty_pdfs")
def test_the_stress_test_of_the_custom_attacks_completes(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    fedgen.stress(
        EXAMPLES / "stress.toml",
        attacks=["own_attack:alie", "own_attack:rewind"],
        rules=["auto", "own_attack:clip_layers"],
        overrides={"training.device": "auto", "federation.rounds": 2},
        seeds=1,
    )
    folders = [file.parent for file in tmp_path.rglob("resolved.toml")]
    assert len(folders) >= 4
    for folder in folders:
        assert_trained_on_gpu(folder)
