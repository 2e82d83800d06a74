"""A snapshot that one process takes and another installs, after the project's folder has been moved away."""

import pickle
from textwrap import dedent

import pytest
from isolated_cluster import write_files

from fedgen import Experiment
from fedgen.clients.project.snapshot import NOTE_PREFIX
from fedgen.server.pools.project.snapshot import snapshot_for

CHANGES = {
    "number": ("RATE = 1", "RATE", "mine.RATE = 2", 2),
    "dict": ("O = {'a': 1, 'b': 2, 'd': 0}", "str(O)", "mine.O = {'b': 2, 'a': 4}", "{'b': 2, 'a': 4}"),
    "nested": ("O = {'a': {'b': [1]}}", "O", "mine.O['a']['b'].append(2)", {"a": {"b": [1, 2]}}),
    "new namespace": ("A = None", "A.lr", "import argparse; mine.A = argparse.Namespace(lr=3)", 3),
    "class attribute": ("class C:\n    lr = 1", "C().lr", "mine.C.lr = 2", 2),
    "frozen dataclass": (
        "import dataclasses\n@dataclasses.dataclass(frozen=True)\nclass C:\n    lr: int = 1\nc = C()",
        "c.lr",
        "mine.c = mine.C(5)",
        5,
    ),
    "tensor": ("import torch\nW = torch.zeros(2)", "W.tolist()", "mine.W += 1", [1, 1]),
    "function": ("def loss(): return 1", "loss()", "mine.loss = lambda: 2", 2),
    "method": ("class C:\n    def f(self): return 1", "C().f()", "mine.C.f = lambda self: 2", 2),
    "default": ("O = [1]\ndef g(o=O): return o", "g()", "mine.O.append(2)", [1, 2]),
    "attribute of a module": ("import other", "other.RATE", "mine.other.RATE = 2", 2),
    "derived before the change": ("import other\nD = other.RATE", "[D, other.RATE]", "mine.other.RATE = 2", [1, 2]),
    "one of two names replaced": ("A = B = {'x': 1}", "[A, B]", "mine.A = {'x': 2}", [{"x": 2}, {"x": 1}]),
    "two names joined": ("A, B = {'x': 1}, {'x': 2}", "[A is B, B]", "mine.B = mine.A", [True, {"x": 1}]),
    "singleton": (
        "class C:\n    one, lr = None, 1\n    def __new__(cls):\n        cls.one = cls.one or super().__new__(cls)\n"
        "        return cls.one\nc = C()",
        "C().lr",
        "mine.c.lr = 2; snapshot_for(fedgen.Experiment(training={'fit': mine.fit}), (), False)",
        2,
    ),
    "computed global": ("W = 1\ndef f(): return W", "globals()['f']()", "mine.W = 2", 2),
    "computed import": ("N = 'other'", "__import__(N).RATE", "import other; other.RATE = 2", 2),
    "module": ("import json as on", "on.__name__", "import pickle; mine.on = pickle", "pickle"),
    "lazy import": ("", "__import__('other').RATE and lazy()", "import other; other.RATE = 7", 7),
}  # fmt: skip


@pytest.mark.ci
@pytest.mark.release(unless=["default"])
@pytest.mark.parametrize("case", CHANGES)
def test_a_changed_variable_reaches_the_node(transfer, case):
    definition, result, change, expected = CHANGES[case]
    lazy = "def lazy():\n    import other\n    return other.RATE"
    files = {"mine.py": f"{definition}\n{lazy}\ndef fit(*_): return {result}", "other.py": "RATE = 1"}
    transfer.take(files, f"import mine\n{change}")
    assert transfer.install() == [expected, []]


CHOSEN_AT_IMPORT = {
    "function": "if other.BIG:\n    def value(): return 2\nelse:\n    def value(): return 1",
    "decorator": """
        import functools
        def scaled(factor):
            return lambda function: functools.wraps(function)(lambda: factor * function())
        @scaled(2 if other.BIG else 1)
        def value(): return 1
    """,
    "base class": """
        class Small: size = 1
        class Big: size = 2
        class Net(Big if other.BIG else Small): pass
        def value(): return Net.size
    """,
    "method": """
        class Net:
            if not other.BIG:
                def shrink(self): pass
        def value(): return 2 - hasattr(Net, "shrink")
    """,
}


@pytest.mark.ci
@pytest.mark.release(unless=["method"])
@pytest.mark.parametrize("case", CHOSEN_AT_IMPORT)
def test_a_definition_that_an_option_has_chosen_is_adopted_or_named(transfer, case):
    mine = f"import other\n{dedent(CHOSEN_AT_IMPORT[case])}\ndef fit(*_): return value()"
    transfer.take({"mine.py": mine, "other.py": "BIG = False"}, "import other; other.BIG = True")
    value, notes = transfer.install()
    assert (value, ["mine.Net" in note for note in notes]) == (("refused", [True]) if case == "method" else (2, []))


@pytest.mark.release
def test_a_module_may_be_reloaded_after_a_function_was_deleted(transfer):
    script = """
        import importlib, mine, pathlib
        pathlib.Path("mine.py").write_text("def fit(*_): return 2")
        importlib.reload(mine)
    """
    transfer.take({"mine.py": "def helper(): return 1\ndef fit(*_): return helper()"}, script)
    assert transfer.install() == [2, []]


@pytest.mark.release
def test_a_variable_may_be_set_before_a_module_that_needs_it_is_imported(transfer):
    files = {
        "other.py": "NAME = None",
        "mine.py": "import other\nSIZE = len(other.NAME)\ndef fit(*_): return SIZE, other.NAME",
    }
    transfer.take(files, "import other; other.NAME = 'abc'")
    assert transfer.install() == [[3, "abc"], []]


@pytest.mark.release
def test_a_function_may_be_replaced_in_place_as_autoreload_does(transfer):
    script = """
        import mine, pathlib
        snapshot_for(fedgen.Experiment(training={"fit": mine.fit}), (), is_remote=False)
        pathlib.Path("mine.py").write_text(source := "def fit(*_): return 2")
        mine.fit.__code__ = compile(source, mine.__file__, "exec").co_consts[0]
    """
    transfer.take({"mine.py": "def fit(*_): return 1"}, script)
    assert transfer.install() == [2, []]


@pytest.mark.release
def test_what_cannot_be_sent_gets_a_note_unless_it_is_a_cache(transfer):
    mine = """
        import threading
        LOCK = LARGE = _HANDLE = None
        def fit(*_):
            global _HANDLE
            _HANDLE = _HANDLE or threading.Lock()
            losses = {}
            losses[0] = [].append(1)
            return LOCK, LARGE
    """
    script = """
        import mine, numpy, fedgen.server.pools.project.variables
        fedgen.server.pools.project.variables.SIZE_LIMIT_BYTES = 1 << 20
        mine.fit()
        mine.LOCK, mine.LARGE = mine.threading.Lock(), numpy.ones(1 << 18)
    """
    transfer.take({"mine.py": mine}, script)
    value, notes = transfer.install()
    assert value == [None, None]
    assert sorted(note.removeprefix(NOTE_PREFIX).split()[0] for note in notes) == ["mine.LARGE", "mine.LOCK"]


@pytest.mark.release
def test_a_kept_worker_keeps_what_its_code_has_filled(transfer):
    transfer.take({"mine.py": "SEEN = []\ndef fit(*_):\n    SEEN.append(1)\n    return len(SEEN)"})
    assert transfer.install("[mine.fit(), snapshot.install(), mine.fit()]") == [[1, [], 2], []]


@pytest.mark.ci
def test_arguments_and_the_environment_variables_that_the_code_reads_travel(transfer):
    mine = """
        import os, sys
        from os import environ
        def fit(*_):
            names = "RATE", "LAB_" + os.sep.strip("/") + "SIZE", "CUDA_VISIBLE_DEVICES", "HF_TOKEN", "NODE"
            return sys.argv[1:], [environ.get(name) for name in names]
    """
    variables = {"RATE": "1", "LAB_SIZE": "2", "CUDA_VISIBLE_DEVICES": "7", "HF_TOKEN": "x", "UNREAD": "3"}
    snapshot = transfer.take({"mine.py": mine}, f"sys.argv[1:] = ['--lr=2']; os.environ.update({variables})")
    assert snapshot.environment == {"RATE": "1", "LAB_SIZE": "2"}
    before = "[os.environ.pop(name, None) for name in ('HF_TOKEN', 'CUDA_VISIBLE_DEVICES')]"
    value, (note,) = transfer.install(before=before)
    assert value == [["--lr=2"], ["1", "2", None, None, "1"]]
    assert "HF_TOKEN" in note
    assert b"UNREAD" not in pickle.dumps(snapshot)


SECRETS = {
    "mine.py": """
        import os, my_secrets
        API_KEY, HEADER, OPTIONS = None, os.environ.get("HF_TOKEN"), {}
        def fit(*_): return API_KEY, HEADER, OPTIONS, os.environ.get("HF_TOKEN")
    """,
    "my_secrets.py": "VALUE = 'SECRET-in-module'",
    "wandb_key.txt": "SECRET-in-text",
    "server.pem": "SECRET-in-pem",
    "configs/credentials.json": "SECRET-in-json",
    ".env": "SECRET-in-env",
}
SETS_SECRETS = """
    os.environ["HF_TOKEN"] = "SECRET-in-environment"
    import mine
    mine.API_KEY = "SECRET-in-variable"
    mine.OPTIONS.update(lr=2, password="SECRET-in-options", openai_key="SECRET-of-some-length")
"""


@pytest.mark.ci
def test_credentials_stay_behind(transfer):
    snapshot = transfer.take(SECRETS, SETS_SECRETS)
    assert b"SECRET" not in pickle.dumps(snapshot)
    explained = snapshot.explain("No module named 'my_secrets'")
    assert all(fact in explained for fact in ("my_secrets.py", "credential", "runtime.send"))


@pytest.mark.ci
def test_credentials_travel_on_request(transfer):
    names = ["*.py", ".env", "HF_TOKEN", "mine.API_KEY"]
    snapshot = transfer.take(SECRETS, dedent(SETS_SECRETS) + f"tables = {{'runtime': {{'send': {names}}}}}")
    assert transfer.names(snapshot.files) == {"mine.py", "my_secrets.py", ".env"}
    value, (note, _) = transfer.install()
    assert value == ["SECRET-in-variable", "SECRET-in-environment", {"lr": 2}, "SECRET-in-environment"]
    assert "mine.OPTIONS['password']" in note


@pytest.mark.ci
def test_only_the_small_files_of_the_project_travel(transfer):
    names = ["configs", "tokenizer", "train.log", ".hidden", "runs", "env", "large.bin", "images"]
    files = {
        "mine.py": f"import ignored\ndef fit(*_): return {names}",
        "ignored.py": "",
        "unused_ignored.py": "",
        ".gitignore": "*ignored*\n*.log\n",
        "configs/.gitignore": "!kept.log",
        "configs/kept.log": "",
        "configs/deep/a.yaml": "",
        "tokenizer.json": "",
        "train.log": "",
        ".hidden/file": "",
        "runs/first/resolved.toml": "",
        "env/pyvenv.cfg": "",
        "large.bin": "0" * (5 << 20),
        **{f"images/{number}": "" for number in range(1001)},
    }
    snapshot = transfer.take(files)
    sent = {"mine.py", "ignored.py", "configs/kept.log", "configs/deep/a.yaml", "tokenizer.json"}
    assert transfer.names(snapshot.files) == sent
    assert transfer.names(name for name, why in snapshot.left_out.items() if "size" in why) == {"large.bin", "images"}


@pytest.mark.ci
def test_modules_that_are_imported_later_travel_and_hide_the_nodes_own(transfer):
    files = {
        "mine.py": "import package.inner\ndef fit(*_): pass",
        "package/__init__.py": "",
        "package/inner.py": "VALUE = 7",
        "package/later.py": "from folder.deep.last import VALUE",
        "beside.py": "VALUE = 9",
        "folder/deep/last.py": "VALUE = 10",
    }
    transfer.take(files)
    write_files(transfer.folder / "node", {"mine.py": "raise RuntimeError('an old version')"})
    expression = "[mine.package.inner.VALUE, __import__('package.later').later.VALUE, __import__('beside').VALUE]"
    assert transfer.install(expression) == [[7, 10, 9], []]


READS_FILES = {
    "mine.py": """
        from pathlib import Path
        HERE = Path(__file__).parent
        def fit(*_): return [(HERE / "config.json").read_text(), Path("config.json").read_text()]
    """,
    "config.json": "new",
}


@pytest.mark.release
def test_a_node_with_the_drivers_folder_works_in_it(transfer):
    transfer.take(READS_FILES)
    value, _ = transfer.install("[mine.fit(), os.getcwd(), str(mine.HERE)]", on_node=READS_FILES)
    assert value == [["new", "new"], str(transfer.project), str(transfer.project)]


@pytest.mark.release
@pytest.mark.parametrize("on_node", [{}, {"config.json": "old"}], ids=["empty", "stale"])
def test_an_older_folder_on_the_node_only_supplies_the_omitted_files(transfer, on_node):
    transfer.take(READS_FILES)
    before = "[os.utime(entry, (0, 0)) for entry in list(os.scandir('../project'))]"
    expression = "[mine.fit(), (mine.HERE / '.big').read_text(), mine.Path('.big').read_text()]"
    assert transfer.install(expression, {**on_node, ".big": "own"}, before) == [[["new", "new"], "own", "own"], []]


@pytest.mark.release
def test_a_log_that_has_grown_is_still_the_drivers_file(transfer):
    files = {"mine.py": "def fit(*_): return __file__.replace('mine.py', 'log.csv')", "log.csv": "1"}
    transfer.take(files)
    assert transfer.install(on_node={**files, "log.csv": "12"}) == [str(transfer.project / "log.csv"), []]


@pytest.mark.release
def test_a_file_of_the_working_directory_travels_if_the_command_names_it(transfer):
    files = {"src/mine.py": "import sys, pathlib\ndef fit(*_): return pathlib.Path(sys.argv[1]).read_text()"}
    script = "sys.path[0] = os.path.abspath('src'); sys.argv[1:] = ['configs/a.json']"
    snapshot = transfer.take({**files, "configs/a.json": "sent", "diary.txt": ""}, script)
    assert transfer.names(snapshot.files) == {"src/mine.py", "configs/a.json"}
    assert transfer.install() == ["sent", []]


@pytest.mark.ci
@pytest.mark.parametrize("was_run", [False, True])
def test_an_edited_module_is_named_unless_its_imported_source_is_known(transfer, was_run):
    script = f"""
        import mine, pathlib
        if {was_run}:
            snapshot_for(fedgen.Experiment(training={{"fit": mine.fit}}), (), is_remote=False)
        pathlib.Path("mine.py").write_text("def fit(*_): return 'edited'")
    """
    transfer.take({"mine.py": "def fit(*_): return 'imported'"}, script)
    value, notes = transfer.install()
    assert value == ("imported" if was_run else "refused")
    assert was_run or "mine.py" in notes[0]


@pytest.mark.ci
def test_a_module_that_exits_is_named(transfer):
    transfer.take({"mine.py": "import os, sys\n'NODE' in os.environ and sys.exit(2)\ndef fit(*_): pass"})
    value, (message,) = transfer.install()
    assert (value, "mine.py" in message) == ("refused", True)


@pytest.mark.release
def test_start_weights_and_the_partition_replace_the_nodes_own(transfer):
    files = {"mine.py": "def fit(*_): pass", "runs/a/resolved.toml": "", "runs/a/model.safetensors": "new", ".p": "[]"}
    tables = {"model": {"weights": "runs/a"}, "data": {"partition": {"name": "file", "path": ".p"}}}
    transfer.take(files, f"tables = {tables}")
    before = "from fedgen.data.archive import weights_file; from fedgen.files.folders import locate, Path"
    expression = "[weights_file('runs/a').read_text(), locate(Path(), '.p', 'data.partition.path').read_text()]"
    assert transfer.install(expression, {"runs/a/model.safetensors": "old"}, before) == [["new", "[]"], []]


@pytest.mark.ci
def test_the_classes_of_start_weights_reach_the_node(transfer):
    files = {"runs/a/resolved.toml": "", "runs/a/model.safetensors": "", "runs/a/preparation.json": "classes"}
    transfer.take({"mine.py": "def fit(*_): pass", **files}, "tables = {'model': {'weights': 'runs/a'}}")
    expression = "weights_file('runs/a').with_name('preparation.json').read_text()"
    assert transfer.install(expression, {}, "from fedgen.data.archive import weights_file") == ["classes", []]


@pytest.mark.release
def test_the_graph_file_reaches_the_ranks_of_the_collective_transport(transfer):
    tables = {
        "data": {"clients": 3},
        "federation": {"mode": "gossip"},
        "gossip": {"topology": {"name": "file", "path": ".graph"}},
        "runtime": {"transport": "collective"},
    }
    transfer.take({"mine.py": "def fit(*_): pass", ".graph": "0 1\n1 2\n"}, f"tables = {tables}")
    before = "from fedgen.network.topology.graph_file import File"
    assert transfer.install("File(path='.graph').file.read_text()", before=before) == ["0 1\n1 2\n", []]


def test_a_built_in_experiment_sends_no_files(tmp_path):
    (tmp_path / "notes.txt").touch()
    snapshot = snapshot_for(Experiment(), (str(tmp_path),), is_remote=True)
    assert (snapshot.files, snapshot.variables, snapshot.environment) == ({}, [], {})


@pytest.mark.release
def test_installed_modules_and_fedgen_itself_are_not_sent(transfer):
    snapshot = transfer.take({"mine.py": "import numpy, torch, fedgen\ndef fit(*_): return numpy, torch, fedgen"})
    assert [*snapshot.modules] == ["mine"]
