"""Credentials are hidden wherever settings are shown, and ordinary settings and source code are left alone."""

import tomllib
from pathlib import Path

import pytest

import fedgen
from fedgen import Experiment
from fedgen.basics.sharing.masking import line_of_key, mask_command_line, mask_settings, mask_text
from fedgen.server.pools.project.snapshot import snapshot_for
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.tracking.observer import Observer
from fedgen.tracking.tracker import settings

ROOT = Path(__file__).parents[2]
KEY = "hf_" + "Zq8Lw3Rk4Tn7Vb61Qx90"


@pytest.mark.parametrize(
    "arguments",
    [
        ["--token", "Zq8Lw3Rk4Tn7"],
        ["--token=Zq8Lw3Rk4Tn7"],
        ["--password", "Zq8Lw3Rk"],
        ["logger.api_key=Zq8Lw3"],
        ["--db", "postgresql://ann:Zq8Lw3@db.example/x"],
        ["--set", 'model={name = "nets:Net", password = "Zq8Lw3 and more"}'],
        ["--set", "model.url=https://models.example/a?access_token=Zq8Lw3&size=3"],
        [KEY],
        ["--password", "Zq8Lw3"],
        ["--token", "Zq8Lw3"],
        ["--db-pass=Zq8Lw3"],
        ["--api-key", "Zq8Lw3Rk4", "--api-key", "Zq8Lw3Tn7"],
        ["--set", "model.password=two Zq8Lw3"],
        ["--set", 'model={name = "nets:Net", api_keys = ["a", "Zq8Lw3"]}'],
        ["--config", '{"api_key": "Zq8Lw3"}'],
        ["--header", "Authorization: Bearer Zq8Lw3Rk4Tn7"],
        ["--db", "postgresql://ann:p@Zq8Lw3@db.example/x"],
        ["sk-" + "proj-Zq8Lw3_Rk4Tn7Vb61Qx90"],
    ],
)
def test_a_command_line_loses_its_credentials(arguments):
    masked = mask_command_line(arguments)
    assert "Zq8Lw3" not in " ".join(masked)
    assert mask_command_line(masked) == masked


@pytest.mark.parametrize(
    "line",
    [
        "password = 481632",
        'password = """481632"""',
        'auth = ["ann", "x481632x"]',
        'pem = """-----BEGIN PRIVATE' + ' KEY-----\nMIIE481632\n-----END PRIVATE KEY-----"""',
        'headers = { Authorization = "Basic Yw481632" }',
    ],
)
def test_a_file_and_its_settings_lose_the_same_credentials(line):
    assert "481632" not in mask_text(line) + repr(mask_settings(tomllib.loads(line)))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("forward_pass", "fast"),
        ("cache_key", "resnet18-imagenet-v2"),
        ("label_key", "Diagnosis at discharge"),
        ("token_pooling", "mean_of_last_4_layers"),
        ("token_model", "bert-base-uncased-v2"),
        ("api_key_env", "OPENAI_API_KEY"),
        ("auth", "none"),
        ("baseline", "sk-learn-logistic-regression"),
    ],
)
def test_an_option_that_is_named_like_a_credential_stays(name, value):
    assert mask_settings({name: value}) == {name: value}
    assert mask_command_line([f"model.{name}={value}"]) == [f"model.{name}={value}"]
    assert line_of_key(f"{name} = {value!r}".encode()) is None


def test_ordinary_settings_stay():
    model = {"tokenizer": "org/bert-base-2", "max_tokens": 64, "pad_token": "<pad>", "sort_key": "layer4.0.weight"}
    arguments = ["--tokenizer", "org/bert-base-2", "--max-tokens", "12345678", "--set", "model.token=cls"]
    assert (mask_settings(model), mask_command_line(arguments)) == (model, arguments)
    for path in [*ROOT.glob("examples/**/*.toml"), *ROOT.glob("server/templates/*.toml")]:
        assert mask_text(path.read_text("utf-8")) == path.read_text("utf-8"), path


@pytest.mark.parametrize(
    ("line", "has_key"),
    [
        (f"TOKEN = '{KEY}'", True),
        (f"# was {KEY}", True),
        ("connect('sql://ann:h0rse@db/x')", True),
        ("login(password='h0rse-battery')", True),
        ("os.environ['WANDB_API_KEY'] = '0a1b2c3d4e5f'", True),
        ("options = {'api_key': '0a1b2c3d4e5f'}", True),
        ("PASSWORD = 'swordfish'", True),
        ("user, password = 'ann', b'h0rse$battery'", True),
        ("def connect(host, password='h0rse-battery'): ...", True),
        ("key = os.getenv('API_KEY', '0a1b2c3d4e5f')", True),
        ("parser.add_argument('--api-key', default='0a1b2c3d4e5f')", True),
        ("get(url, auth=('ann', 'h0rse-battery'))", True),
        ("connect('sql://ann:h0rse%40battery@db/x')", True),
        ("hf_AutoModelForImageClassification = None", False),
        ("is_key = line.endswith('PRIVATE KEY-----')", False),
        ("url = 'sql://ann:DB_PASSWORD@db/x'", False),
        ("prompts = {'password': 'Enter the password'}", False),
        ("Client(api_key='not-needed')", False),
        ("TOKEN = os.environ['HF_TOKEN']", False),
        ("TOKEN_VARIABLE = 'HF_TOKEN_2'", False),
        ("HF_TOKEN = 'hf_xxxxxxxxxxxxxxxxxxxx'", False),
        ("API_KEY = '<your key 1>'", False),
        ("url = f'sql://ann:{password}@db/x'", False),
        ("url = 'sql://user:password@db/x'", False),
        ("PASSWORD_FILE = '/run/secrets/db1'", False),
        ("tokenizer = load(token='[CLS]', max_tokens=64)", False),
    ],
)
def test_only_a_literal_key_counts_in_source(line, has_key):
    assert line_of_key(f"import os\n{line}\n".encode()) == (2 if has_key else None)


MODEL = """
import config
from torch import nn

class Net(nn.Linear):
    def __init__(self, registry: str = ""):
        super().__init__(64, config.CLASSES)

    def forward(self, x):
        return super().forward(x.flatten(1) / (255 if x.max() > 1 else 1))
"""


@pytest.mark.ci
def test_shared_files_have_no_credential_and_the_run_resumes(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "keyed_config.py").write_text(f"CLASSES = 10\nHF_TOKEN = '{KEY}'\n")
    (tmp_path / "keyed_nets.py").write_text(MODEL.replace("config", "keyed_config"))
    model = {"name": "keyed_nets:Net", "registry": "https://ann:h0rse@models.example/digits"}
    experiment = Experiment(data={"clients": 2}, model=model, federation={"rounds": 1})
    fedgen.run(experiment, tmp_path / "run", progress=False)
    assert fedgen.run(experiment.replace(federation={"rounds": 2}), tmp_path / "run", resume=True).state == "completed"
    with pytest.raises(fedgen.SettingError, match=r"keyed_config\.py, line 2, has a key"):
        fedgen.export(tmp_path / "run", tmp_path / "export")
    assert not (tmp_path / "export").exists()
    fedgen.export(tmp_path / "run", tmp_path / "export", with_keys=["keyed_config.py"])
    shared = [tmp_path / "run" / "report.html", *filter(Path.is_file, (tmp_path / "export").rglob("*"))]
    assert not [path for path in shared if b"h0rse" in path.read_bytes()]
    assert settings(experiment)["model.registry"] == "https://ann:***@models.example/digits"


def test_a_script_with_a_key_travels_only_if_it_is_imported(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / ".git").mkdir()
    (tmp_path / "lazy_nets.py").write_text("def net():\n    import lazy_options\n")
    for name in ("lazy_options.py", "labelling.py"):
        (tmp_path / name).write_text(f"KEY = '{KEY}'\n")
    (tmp_path / "plotting.py").write_text("KEY = 'accuracy'\n")
    snapshot = snapshot_for(Experiment(model="lazy_nets:net"), [str(tmp_path)], is_remote=True)
    sent = {path.name for path in snapshot.files if path.parent == tmp_path}
    assert sent == {"lazy_nets.py", "lazy_options.py", "plotting.py"}


def test_the_names_of_a_studys_runs_have_no_password():
    grid = {"data.dataset.path": [f"https://ann:h0rse{number}@data.example/a.csv" for number in (1, 2)]}
    tables = {"data": {"dataset": {"name": "table", "path": "a.csv"}, "clients": 2}}
    names = {run.name for run in plan_runs(tables, parse_sweep({"grid": grid}, "a.toml"), "a.toml")}
    assert len(names) == 2
    assert "h0rse" not in str(names)


class Unreachable(Observer):
    def round(self, *arguments):
        raise ConnectionError("cannot reach https://ann:" + "h0rse@board.example")


def test_a_quoted_error_has_no_password(tmp_path):
    experiment = Experiment(data={"clients": 2}, federation={"rounds": 1}, tracking={"report": False})
    fedgen.run(experiment, tmp_path / "run", observers=[Unreachable()], progress=False)
    for name in ("result.json", "events.jsonl"):
        assert "https://ann:***@board.example" in (tmp_path / "run" / name).read_text()
