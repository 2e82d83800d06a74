"""Settings and lists as people type and paste them."""

import json
import resource
import subprocess
import sys
from pathlib import Path
from unicodedata import normalize

import numpy as np
import pytest
from data_files import load, write
from plain_table import NORMAL

from fedgen import registry
from fedgen.files.toml_json import read_json
from fedgen.server.cli import main
from fedgen.server.experiment_file import load_experiment
from fedgen.settings.parsing import parse_override

PLAIN = """\
# Zürich
[experiment]
name = "Zürich 1"

[data]
dataset = "digits"
clients = 12

[training]
optimizer = { name = "sgd", lr = 0.25 }

[model]
hidden = [32, 16]
"""

TYPED: dict[str, str | bytes] = {
    "a mark": b"\xef\xbb\xbf" + PLAIN.encode(),
    "UTF-16": PLAIN.encode("utf-16"),
    "Windows line ends": PLAIN.replace("\n", "\r\n"),
    "old Mac": PLAIN.replace("\n", "\r"),
    "English quotation marks": PLAIN.replace('"digits"', "\u201cdigits\u201d").replace('"sgd"', "\u2018sgd\u2019"),
    "German quotation marks": PLAIN.replace('"Zürich 1"', "\u201eZürich 1\u201c"),
    "blanks of a page": PLAIN.replace("clients =", "clients\u00a0="),
    "tabs": PLAIN.replace(" = ", "\t=\t"),
    "a fence": f"```toml\n{PLAIN}```\n",
    "accents of macOS": normalize("NFD", PLAIN),
}


@pytest.mark.parametrize("form", TYPED)
def test_every_form_is_the_same_experiment(form: str, tmp_path: Path) -> None:
    write(tmp_path, "plain.toml", PLAIN)
    write(tmp_path, "typed.toml", TYPED[form])
    assert load_experiment(tmp_path / "typed.toml") == load_experiment(tmp_path / "plain.toml")


@pytest.mark.parametrize(
    ("typed", "value"),
    [
        ("experiment.name=\u201ca b\u201d", "a b"),
        ("experiment.name = 'it\u2019s'", "it\u2019s"),
        ("model.hidden=[32,\u00a016]", [32, 16]),
        ("training.optimizer.lr=\u22120.5", -0.5),
        ("model.hidden=[32, 16,]", [32, 16]),
    ],
)
def test_values_may_be_pasted(typed: str, value: object) -> None:
    assert parse_override(typed)[1] == value


def test_a_command_may_be_pasted_from_a_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path, "plain.toml", PLAIN)
    monkeypatch.chdir(tmp_path)
    pasted = ["topology", "plain.toml", "\u2014set", "\u201cgossip.topology=ring\u201d"]
    assert main([*pasted, "--set", "federation.mode=gossip"]) == 0
    assert "12" in capsys.readouterr().out


LISTS = '{"Zürich": [0, 5], "Bern": [1, 2]}'


@pytest.mark.parametrize(
    "content",
    [
        LISTS.encode("utf-16"),
        b"\xef\xbb\xbf" + LISTS.encode(),
        LISTS.replace('"', "\u201d"),
        LISTS.replace("]}", "],}").replace("5]", "5,]"),
        f"// of the clinic\n{LISTS}",
        f"```json\n{LISTS}\n```",
    ],
)
def test_lists_may_be_typed(content: str | bytes, tmp_path: Path) -> None:
    assert read_json(write(tmp_path, "lists.json", content)) == json.loads(LISTS)


def test_a_file_is_found_whichever_way_its_accents_are_stored(tmp_path: Path) -> None:
    write(tmp_path, normalize("NFD", "Zürich.csv"), NORMAL)
    assert len(load(tmp_path, "table", path=normalize("NFC", "Zürich.csv")).y) == 32


LARGE = {
    "deep lists": ("lists.json", "b'[' * 100_000 + b']' * 100_000", "more than 100 lists and tables are nested"),
    "deep tables": (
        "deep.toml",
        "b'a = ' + b'[' * 100_000 + b']' * 100_000",
        "more than 100 lists and tables are nested",
    ),
    "gigabytes in a gzip": ("table.csv", "bomb()", "holds more than 1 GiB of text"),
    "a cell without an end": ("cell.csv", "b'a,b\\n1,\"' + b'x' * 20_000_000", "look for a quotation mark"),
}

CODE = """
import gzip, sys
from pathlib import Path
from fedgen.errors import SettingError

def bomb():
    return 17 * gzip.compress(b"1,2\\n" * (1 << 24), compresslevel=1)

path = Path(sys.argv[1])
path.write_bytes(eval(sys.argv[2]))
try:
    if path.suffix == ".csv":
        from fedgen.files.table import read_table
        read_table(path)
    elif path.suffix == ".json":
        from fedgen.files.toml_json import read_json
        read_json(path)
    else:
        from fedgen.server.experiment_file import load_experiment
        load_experiment(path)
except SettingError as error:
    print(error)
"""


@pytest.mark.ci
@pytest.mark.release(unless=["deep lists"])
@pytest.mark.parametrize("case", LARGE)
def test_oversized_or_deeply_nested_input_is_refused_with_bounded_memory(case: str, tmp_path: Path) -> None:
    name, content, message = LARGE[case]
    most = 6 << 30  # of addresses, of which torch alone takes two
    printed = subprocess.run(
        [sys.executable, "-c", CODE, str(tmp_path / name), content],
        capture_output=True,
        text=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (most, most)),
    )
    assert message in printed.stdout, printed.stderr


def test_a_graph_lies_beside_the_experiment_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path, "graph.txt", "0 1\n1 2\n2 0\n")
    registry.search_in([str(tmp_path)])  # as the folder of an experiment file
    monkeypatch.chdir("/")
    topology = registry.build("topology", "file", {"path": "graph.txt"})
    assert len(topology.contacts(3, 0, np.random.default_rng(0))) == 3
