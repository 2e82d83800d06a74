"""Exported models load with torch alone: the lines of their card run where fedgen cannot be imported."""

import ast
import csv
import hashlib
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import forked
import numpy as np
import pytest
import torch
import yaml
from paths import ROOT
from PIL import Image
from torch import Tensor, nn

import fedgen
from fedgen.errors import SettingError
from fedgen.server.cli import main
from fedgen.server.exports.standalone import load
from fedgen.server.run.result import Result
from fedgen.server.run.start import run
from fedgen.settings.experiment import Experiment

Tiny = Callable[..., Experiment]

ELSEWHERE = "import sys\nfor name in ('fedgen', 'safetensors', 'numpy.distutils'):\n    sys.modules[name] = None\n"
"""Importing them raises an exception."""

PATIENTS = ROOT / "examples" / "patients.csv"


class Residual(nn.Module):
    """No sequence of layers."""

    def __init__(self, width: int = 8) -> None:
        super().__init__()
        self.first = nn.Linear(64, width)
        self.last = nn.Linear(width, 10)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.first(x.flatten(1))
        return self.last(hidden + hidden.relu())


class Undecided(Residual):
    """Goes another way for some samples, which torch.export does not follow."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) * (2.0 if float(x.sum()) > 1e9 else 1.0)


def lines_of(folder: Path) -> str:
    (lines,) = re.findall("```python\n(.*?)```", (folder / "README.md").read_text("utf-8"), re.DOTALL)
    return str(lines)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("exports")


@pytest.fixture(scope="module")
def table(tiny: Tiny, folder: Path) -> tuple[Result, Path]:
    dataset = {"name": "table", "path": str(PATIENTS), "client": "hospital"}
    data = {"dataset": dataset, "clients": 6, "partition": "natural", "standardise": True}
    result = run(tiny(data=data, federation={"cohort": 6}), folder / "table")
    return result, fedgen.export(result.folder, folder / "exported")


@pytest.mark.ci
def test_the_code_in_the_model_card_predicts_without_fedgen(table: tuple[Result, Path]) -> None:
    result, exported = table
    program = [sys.executable, "-c", ELSEWHERE + lines_of(exported)]
    done = subprocess.run(program, cwd=exported, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    (found,) = ast.literal_eval(done.stdout)
    row = re.search(r"predict\((.*)\)\)", lines_of(exported))
    assert row is not None
    expected = result.predict(json.loads(row[1]))
    assert found["prediction"] == expected.labels[0]
    assert [*found["probabilities"].values()] == pytest.approx(expected.probabilities[0].tolist(), abs=1e-5)


@pytest.mark.ci
def test_the_card_says_how_numbers_are_written(table: tuple[Result, Path], tiny: Tiny, tmp_path: Path) -> None:
    _, exported = table
    sentence = "Cells are values of Python, or texts as the file of the training data has them."
    assert sentence in (exported / "README.md").read_text()
    row = {"age": 83.4, "pressure": 120, "smoker": "no", "ward": "day"}
    assert load(exported).predict({**row, "age": "83,4"}) == load(exported).predict(row)
    with pytest.raises(ValueError, match="'age' has 'old'; expected a number"):
        load(exported).predict({**row, "age": "old"})
    pictures = fedgen.export(run(tiny(), tmp_path / "run").folder, tmp_path / "exported")
    assert sentence not in (pictures / "README.md").read_text()


@pytest.mark.release
def test_mlflow_finds_the_model(table: tuple[Result, Path]) -> None:
    """As its documentation says: it imports a module from the folder `code`, and calls it with the folder `data`."""
    _, exported = table
    row = re.search(r"predict\((.*)\)\)", lines_of(exported))
    assert row is not None
    flavor = yaml.safe_load((exported / "MLmodel").read_text())["flavors"]["python_function"]
    code = (
        f"import sys; sys.path.insert(0, {str(exported / flavor['code'])!r})\n"
        "sys.modules['model'] = type(sys)('model')\n"  # the program's own model.py
        f"from {flavor['loader_module']} import _load_pyfunc\n"
        "class Frame:\n"
        "    index = ['Ada']\n"
        "    def to_dict(self):\n"
        f"        return {json.loads(row[1])[0]}\n"
        "sys.modules['pandas'] = type('pandas', (), {'DataFrame': lambda rows, index: (rows, index)})\n"
        f"print(_load_pyfunc({str(exported / flavor['data'])!r}).predict(Frame()))\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    (found,), index = ast.literal_eval(done.stdout)
    assert ([*found], index) == (["prediction", "probability no", "probability yes"], ["Ada"])


@pytest.mark.release
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")  # of MLflow's own imports
def test_the_mlflow_model_takes_and_returns_a_dataframe(table: tuple[Result, Path], tiny: Tiny, tmp_path: Path) -> None:
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    frame = pytest.importorskip("pandas").DataFrame
    columns = {"age": [56, 71], "pressure": [132.5, 150], "smoker": ["yes", "no"], "ward": ["kidney", "day"]}
    rows = frame({**columns, "more": [1, 2]}, index=["Ada", "Eve"])
    result, exported = table
    model = pyfunc.load_model(str(exported))
    found = model.predict(rows)
    signature = model.metadata.signature
    assert signature.inputs.input_names() == [*columns]
    assert signature.outputs.input_names() == [*found.columns] == ["prediction", "probability no", "probability yes"]
    assert [*found.index] == ["Ada", "Eve"]
    expected = result.predict(rows)
    assert found["prediction"].tolist() == expected.labels.tolist()
    assert found["probability yes"].tolist() == pytest.approx(expected.probabilities[:, 1].tolist(), abs=1e-5)
    with pytest.raises(Exception, match=r"missing inputs.*age"):
        model.predict(rows.drop(columns="age"))
    pictures = pyfunc.load_model(str(fedgen.export(run(tiny(), tmp_path / "run").folder, tmp_path / "exported")))
    assert [*pictures.predict(np.zeros((2, 1, 8, 8), np.float32)).columns][:2] == ["prediction", "probability 0"]


@pytest.mark.release
@pytest.mark.needs("track")
@pytest.mark.filterwarnings("ignore")
def test_the_mlflow_model_of_feature_vectors_takes_a_dataframe(tiny: Tiny, tmp_path: Path) -> None:
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    x = torch.randn(60, 4)
    data = {"dataset": torch.utils.data.TensorDataset(x, torch.arange(60) % 2), "clients": 4}
    result = run(tiny(data=data, model={"name": "logistic"}), tmp_path / "run")
    model = pyfunc.load_model(str(fedgen.export(result.folder, tmp_path / "exported")))
    for rows in (1, 3, 4):
        found = model.predict(pytest.importorskip("pandas").DataFrame(x[:rows].numpy(), columns=[*"abcd"]))
        assert found["probability 1"].tolist() == pytest.approx(result.predict(x[:rows]).probabilities[:, 1], abs=1e-5)


@pytest.mark.ci
def test_the_card_has_data_settings_metrics_and_hashes(table: tuple[Result, Path]) -> None:
    result, exported = table
    card = json.loads((exported / "card.json").read_text())
    assert (card["format"], card["kind"], card["training"]["method"]) == (4, "model", "sgd")
    assert card["metrics"]["accuracy"] == result.metrics["accuracy"]
    assert card["data"]["sha256"] == json.loads((result.folder / "environment.json").read_text())["data"]["sha256"]
    for name, each in card["files"].items():
        assert hashlib.sha256((exported / name).read_bytes()).hexdigest() == each["sha256"]
        assert each["sha256"] in (exported / "README.md").read_text()


@pytest.mark.ci
def test_rows_are_read_alike_with_fedgen_and_without(table: tuple[Result, Path]) -> None:
    result, exported = table
    rows = [
        {"age": 20 + 7 * each, "pressure": 120.5, "smoker": ("no", True)[each % 2], "ward": ("day", "heart")[each % 2]}
        for each in range(9)
    ]
    alone = load(exported).predict(rows)
    expected = result.predict([{**row, "smoker": {True: "yes"}.get(row["smoker"], "no")} for row in rows])
    assert [each["prediction"] for each in alone] == expected.labels.tolist()
    chances = np.array([[*each["probabilities"].values()] for each in alone])
    np.testing.assert_allclose(chances, expected.probabilities, atol=1e-5)
    np.testing.assert_allclose(fedgen.predict(exported, rows).probabilities, expected.probabilities, atol=1e-5)
    with pytest.raises(ValueError, match=r"'ward'.*'hart'.*'heart'"):
        load(exported).predict({**rows[0], "ward": "hart"})


SECOND = """
import sys, importlib.util
def found(load):
    return load().card["training"]["name"]
sys.path.insert(0, "first")
from model import load
sys.path.insert(0, "second")
from model import load as load_second
import model
spec = importlib.util.spec_from_file_location("model", "first/model.py")
by_file = importlib.util.module_from_spec(spec)
spec.loader.exec_module(by_file)
print(found(load), found(load_second), found(model.load), found(by_file.load), load("second").card["training"]["name"])
"""


@pytest.mark.ci
@pytest.mark.release(unless=["True"])
@pytest.mark.parametrize("older", [False, True])
def test_two_exported_models_load_independently_in_one_process(
    table: tuple[Result, Path], older: bool, tmp_path: Path
) -> None:
    """Each reads its samples by its own code, also where that is of another version."""
    for name in ("first", "second"):
        shutil.copytree(table[1], tmp_path / name)
        card = json.loads((tmp_path / name / "card.json").read_text())
        (tmp_path / name / "card.json").write_text(json.dumps({**card, "training": {"name": name}}))
    if older:
        with (tmp_path / "second" / "model.py").open("a") as code:
            code.write("VERSION = 'another'\n")
    done = forked.python(SECOND, tmp_path)
    assert done.stdout == "first second second first second\n", done.stderr


@pytest.mark.ci
@pytest.mark.release(unless=["mlp"])
@pytest.mark.parametrize("name", ["mlp", "cnn", f"{__name__}:Residual", f"{__name__}:Undecided"])
def test_every_kind_of_network_predicts_the_same_without_fedgen(name: str, tiny: Tiny, tmp_path: Path) -> None:
    """As layers of torch, as a program, or by its source."""
    extra = {"mlp": {"hidden": [8], "norm": "batch"}, "cnn": {"channels": [4], "hidden": 8}}.get(name, {"width": 4})
    result = run(tiny(model={"name": name, **extra}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    network = json.loads((exported / "card.json").read_text())["network"]
    kind = {f"{__name__}:Residual": "program", f"{__name__}:Undecided": "source"}.get(name, "layers")
    assert next(iter(network)) == kind
    x = torch.rand(5, 1, 8, 8)
    chances = np.array([[*each["probabilities"].values()] for each in load(exported).predict(x)])
    np.testing.assert_allclose(chances, result.predict(x).probabilities, atol=1e-5)
    if "program" in network:
        program = torch.export.load(exported / "model.pt2").module()
        np.testing.assert_allclose(program(x).softmax(1).detach(), chances, atol=1e-5)


OWN_PACKAGE = {
    "sizes_apart/__init__.py": "",
    "sizes_apart/sizes.py": "WIDTH = 10\n",
    "sizes_apart/net.py": """from __future__ import annotations

from dataclasses import dataclass

import sizes_apart.sizes as sizes
from torch import nn

from . import sizes as same
from .sizes import WIDTH


@dataclass
class Options:
    width: int = WIDTH


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        assert sizes is same
        self.last = nn.Linear(64, Options().width)

    def forward(self, x):
        import factor_beside

        return self.last(x.flatten(1)) * (factor_beside.FACTOR if float(x.sum()) < 1e9 else 1.0)
""",
    "factor_beside.py": "FACTOR = 1.0\n",
}
"""A package with relative imports, and a module that is imported when the model is used."""


@pytest.mark.ci
def test_each_of_two_models_uses_its_own_modules(tiny: Tiny, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of one name, in one process, whichever is loaded first; and the names of the program stay its own."""
    monkeypatch.syspath_prepend(tmp_path)
    for name, text in OWN_PACKAGE.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    first = fedgen.export(run(tiny(model={"name": "sizes_apart.net:Net"}), tmp_path / "run").folder, tmp_path / "first")
    second = Path(shutil.copytree(first, tmp_path / "second"))
    (second / "source" / "factor_beside.py").write_text("FACTOR = 3.0\n")
    for name in [name for name in sys.modules.copy() if name.partition(".")[0] in ("sizes_apart", "factor_beside")]:
        monkeypatch.delitem(sys.modules, name)
    (tmp_path / "factor_beside.py").write_text("FACTOR = 5.00\n")  # of one length, it may pass for its old bytecode
    x = torch.rand(4, 1, 8, 8)
    models = [load(folder) for folder in (first, second, first)]
    plain, threefold, again = (model.outputs(x) for model in models)
    torch.testing.assert_close(threefold, 3 * plain)
    assert torch.equal(plain, again)
    import factor_beside

    assert factor_beside.FACTOR == 5.0
    assert models[0].module.__class__ is models[2].module.__class__


@pytest.mark.ci
def test_a_program_says_which_torch_it_needs(tiny: Tiny, tmp_path: Path) -> None:
    result = run(tiny(model={"name": f"{__name__}:Residual", "width": 4}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    version = torch.__version__.partition("+")[0]
    assert json.loads((exported / "card.json").read_text())["network"]["torch"] == version
    assert f"It needs torch {version}" in (exported / "README.md").read_text()
    (exported / "model.pt2").write_bytes(b"of another time")
    with pytest.raises(RuntimeError, match=rf"model\.pt2 needs torch {version}, and this is {re.escape(version)}"):
        load(exported)


@pytest.mark.ci
def test_image_predictions_are_the_same_with_and_without_fedgen(tiny: Tiny, tmp_path: Path) -> None:
    for name, least in (("bright", 128), ("dark", 0)):
        (tmp_path / "pictures" / name).mkdir(parents=True)
        for each in range(8):
            drawn = np.random.default_rng(each + least).integers(least, least + 128, (4, 4, 3), np.uint8)
            Image.fromarray(drawn).save(tmp_path / "pictures" / name / f"{each}.png")
    dataset = {"name": "images", "path": str(tmp_path / "pictures")}
    result = run(tiny(data={"dataset": dataset, "clients": 2}, federation={"cohort": 2}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    done = forked.python(ELSEWHERE + lines_of(exported), exported)
    assert (done.returncode, "'prediction': " in done.stdout) == (0, True), done.stderr
    files = sorted((tmp_path / "pictures" / "dark").iterdir())
    pictures = np.stack([np.array(Image.open(file)) for file in files])
    chances = np.array([[*each["probabilities"].values()] for each in load(exported).predict(pictures)])
    np.testing.assert_allclose(chances, result.predict(files).probabilities, atol=1e-5)


@pytest.mark.ci
def test_the_card_says_how_images_are_scaled(tiny: Tiny, tmp_path: Path) -> None:
    for name in ("bright", "dark"):
        (tmp_path / "pictures" / name).mkdir(parents=True)
        for each in range(8):
            Image.new("RGB", (9, 7), (each, each, 200 * (name == "bright"))).save(
                tmp_path / "pictures" / name / f"{each}.png"
            )
    dataset = {"name": "images", "path": str(tmp_path / "pictures"), "size": [4, 6]}
    result = run(tiny(data={"dataset": dataset, "clients": 2}, federation={"cohort": 2}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    assert "by Pillow's `image.resize((6, 4))`." in (exported / "README.md").read_text()


@pytest.mark.ci
def test_the_model_of_a_client_is_exported(tiny: Tiny, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    experiment = tiny(training={"method": "ditto"}, data={"clients": 3}, federation={"cohort": 3})
    result = run(experiment, tmp_path / "run")
    assert main(["export", str(result.folder), "--client", "1", "--out", str(tmp_path / "one")]) == 0
    assert "README.md says what it needs" in capsys.readouterr().out
    x = torch.rand(3, 1, 8, 8)
    chances = [[*each["probabilities"].values()] for each in load(tmp_path / "one").predict(x)]
    np.testing.assert_allclose(chances, result.predict(x, client=1).probabilities, atol=1e-5)
    with pytest.raises(SettingError, match=r"already holds card\.json"):
        fedgen.export(result.folder, tmp_path / "one")
    with pytest.raises(SettingError, match="holds a model that predicts, and no generator"):
        fedgen.load_generator(tmp_path / "one")


@pytest.mark.ci
@pytest.mark.parametrize("changes", [{}, {"federation": {"cohort": 3, "finetune_steps": 2}}, {"data": {"clients": 3}}])
def test_the_card_has_the_metrics_of_the_clients_own_model(changes: Any, tiny: Tiny, tmp_path: Path) -> None:
    """Where the run has judged it; those of the common model would say nothing of it."""
    data = {"clients": 3, "client_test": 0.3}
    settings = {"training": {"method": "ditto"}, "data": data, "federation": {"cohort": 3}, **changes}
    result = run(tiny(**settings), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported", client=1)
    metrics = json.loads((exported / "card.json").read_text())["metrics"]
    if changes:
        assert metrics == {}
        return
    lines = (result.folder / "clients.csv").read_text().splitlines()
    (line,) = [row for row in csv.DictReader(lines) if row["client"] == "1"]
    assert metrics == {name: float(line[name]) for name in ("accuracy", "loss")}


@pytest.mark.ci
def test_the_card_of_a_private_run_states_epsilon_and_omits_the_data_hash(tiny: Tiny, tmp_path: Path) -> None:
    """With it, the hash of the data stays away: it would confirm a guess."""
    result = run(tiny(privacy={"epsilon": 8.0}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    assert result.privacy is not None
    readme = (exported / "README.md").read_text()
    assert "| method | FedAvg |" in readme
    assert "| accuracy |" in readme
    assert "validation accuracy" not in readme  # of samples that clients have given
    assert re.search(r"epsilon is [78][\d.]* for every participant", readme)
    assert json.loads((exported / "card.json").read_text())["data"]["sha256"] is None
    assert json.loads((result.folder / "environment.json").read_text())["data"]["sha256"] not in readme


class Letters:
    """An encoder that counts some letters."""

    def encode(self, texts: list[str]) -> Tensor:
        return torch.tensor([[float(text.count(letter)) for letter in "aeiou"] for text in texts])


@pytest.mark.ci
def test_texts_need_the_encoder_of_the_training(tiny: Tiny, tmp_path: Path) -> None:
    rows = ["said,kind", *["a banana,fruit", "an aardvark,animal", "two peaches,fruit", "one bee,animal"] * 4]
    (tmp_path / "texts.csv").write_text("\n".join(rows))
    named = {"train": "texts.csv", "test": "texts.csv", "text": "said", "label": "kind"}
    data = {"dataset": {"name": "text", **named, "encoder": f"{__name__}:Letters"}, "clients": 2}
    result = run(tiny(data=data, runtime={"data_dir": str(tmp_path)}, federation={"cohort": 2}), tmp_path / "run")
    exported = fedgen.export(result.folder, tmp_path / "exported")
    printed = []
    with chdir(exported):
        exec(lines_of(exported), {"print": printed.append})
    assert printed == [result.predict(["a text"]).table()]
    assert "and fedgen for" in (exported / "README.md").read_text()
    texts = ["a kiwi", "an ibex"]
    chances = [[*each["probabilities"].values()] for each in load(exported).predict(texts, Letters().encode)]
    np.testing.assert_allclose(chances, result.predict(texts).probabilities, atol=1e-5)
    with pytest.raises(ValueError, match=f"through '{__name__}:Letters'; give a function"):
        load(exported).predict(texts)
    with pytest.raises(ValueError, match="text 2 is empty"):
        load(exported).predict(["a kiwi", float("nan")], Letters().encode)


SCHEMA = """
label = "sick"

[columns]
age = { type = "whole number", range = [0, 100], missing = "mark", outside = "clip" }
dose = { type = "number", range = [0.0, 2.0] }
ward = { type = "category", categories = ["day", "heart"], outside = "other", missing = "category" }
seen = { type = "date", range = ["2020-01-01", "2029-12-31"], format = "DD/MM/YYYY" }
at = { type = "time" }
smoker = { type = "yes/no" }
sick = { type = "yes/no" }
"""

ROW = {"age": 40, "dose": 0.5, "ward": "heart", "seen": "2024-04-03", "at": "13:30", "smoker": "no"}


@pytest.fixture(scope="module")
def declared(tiny: Tiny, folder: Path) -> tuple[Result, Path]:
    """By a schema file, with a rule for every kind of cell that is missing or new."""
    lines = ["age,dose,ward,seen,at,smoker,sick"]
    for each in range(20):
        ward, smoker, sick = ("day", "heart")[each % 2], ("no", "yes")[each // 2 % 2], ("yes", "no")[each % 2]
        lines.append(f"{20 + each},0.{each},{ward},{1 + each:02}/02/2024,0{each % 9}:15,{smoker},{sick}")
    (folder / "declared.csv").write_text("\n".join(lines))
    (folder / "declared.toml").write_text(SCHEMA)
    dataset = {"name": "table", "path": str(folder / "declared.csv"), "schema": str(folder / "declared.toml")}
    data = {"dataset": dataset, "clients": 2, "standardise": True}
    result = run(tiny(data=data, federation={"cohort": 2}), folder / "declared")
    return result, fedgen.export(result.folder, folder / "exported declared")


@pytest.mark.ci
@pytest.mark.parametrize(
    "change",
    [{}, {"age": 150}, {"age": None}, {"ward": "eye"}, {"ward": ""}, {"seen": "2020-01-01"}, {"at": "00:01"}],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:column .* not as declared")
def test_the_rules_of_a_schema_hold_for_new_rows(change: dict[str, Any], declared: tuple[Result, Path]) -> None:
    result, exported = declared
    found = result.predict([ROW | change])
    (alone,) = load(exported).predict([ROW | change])
    assert [*alone["probabilities"].values()] == pytest.approx(found.probabilities[0].tolist(), abs=1e-6)


@pytest.mark.ci
def test_an_exported_model_warns_if_a_column_has_only_undeclared_categories(declared: tuple[Result, Path]) -> None:
    _, exported = declared
    with pytest.warns(UserWarning, match=r"2 of 2 cells .* 'other'; where 'eye' is 'day', .* same = { eye = \"day\" }"):
        load(exported).predict([ROW | {"ward": "eye"}] * 2)


@pytest.mark.ci
@pytest.mark.parametrize("change", [{"dose": 3}, {"dose": ""}, {"smoker": "perhaps"}, {"seen": "2031-01-01"}], ids=str)
def test_values_that_violate_the_schema_are_refused(change: dict[str, Any], declared: tuple[Result, Path]) -> None:
    result, exported = declared
    (name,) = change
    with pytest.raises(SettingError, match=f"line 1: column '{name}' has "):
        result.predict([ROW | change])
    with pytest.raises(ValueError, match=f"column '{name}' has "):
        load(exported).predict([ROW | change])


@pytest.mark.ci
def test_image_files_and_grey_batches_give_the_predictions_of_the_run(tiny: Tiny, tmp_path: Path) -> None:
    drawn = np.random.default_rng(0).integers(0, 256, (8, 6, 9), np.uint8)
    for number, pixels in enumerate(drawn):
        image = Image.fromarray(pixels.astype(np.uint16) * 257 if number % 4 == 0 else pixels[: 3 + number % 4])
        if number % 4 == 1:
            image.putalpha(100)
        (tmp_path / "images" / str(number % 2)).mkdir(parents=True, exist_ok=True)
        image.save(tmp_path / "images" / str(number % 2) / f"{number}.png")
    dataset = {"name": "images", "path": str(tmp_path / "images"), "size": [6, 9]}
    data = {"dataset": dataset, "clients": 2, "standardise": True, "validation": 0.0}
    result = run(tiny(data=data, federation={"cohort": 2}), tmp_path / "run")
    model = load(fedgen.export(result.folder, tmp_path / "exported"))
    files = sorted((tmp_path / "images").glob("*/*.png"))
    for samples in (files, str(files[0]), Image.fromarray(drawn[0, :4]), drawn, drawn[0]):
        found = [[*each["probabilities"].values()] for each in model.predict(samples)]
        np.testing.assert_allclose(found, result.predict(samples).probabilities, atol=1e-6)
    with pytest.warns(UserWarning, match="divide them by 255"):
        model.predict(drawn.astype(np.float32))
