"""Workers get the driver's values, except for devices, local paths, credentials and unused data."""

import pickle

import pytest
import torch

from fedgen.basics.sharing.credentials import is_credential
from fedgen.clients.project.node_values import NodeValues


@pytest.mark.release
def test_options_that_the_analysis_misses_travel(transfer):
    files = {
        "mine.py": "import other\nO = {'a': [1]}\nclass C: b = 1\ndef fit(*_): return eval('O, C.b, other.NAME')",
        "other.py": "NAME = 'x'",
    }
    transfer.take(files, "import mine; mine.O['a'] = [2]; mine.C.b = 3; mine.other.NAME = 'y'")
    assert transfer.install() == [[{"a": [2]}, 3, "y"], []]


@pytest.mark.release
def test_a_value_from_a_file_that_stays_behind_travels(transfer):
    mine = "import os\nRATE = 2 if os.path.exists('.local') else 1\ndef fit(*_): return RATE"
    transfer.take({"mine.py": mine, ".local": ""})
    assert transfer.install() == [2, []]


@pytest.mark.ci
@pytest.mark.parametrize("send", [[], ["unused"]])
def test_an_unused_module_and_its_data_travel_only_on_request(transfer, send):
    files = {"mine.py": "def fit(*_): return __import__('json')", "unused.py": "ROWS = []"}
    script = f"import unused; unused.ROWS = ['PRIVATE']; tables = {{'runtime': {{'send': {send}}}}}"
    assert (b"PRIVATE" in pickle.dumps(transfer.take(files, script))) == bool(send)
    assert transfer.install("'unused' in sys.modules") == [bool(send), []]


CONFIGURATIONS = {
    "items": "class Config(dict):\n    __getattr__, __setattr__ = dict.get, dict.__setitem__",
    "both": "class Config(dict):\n    def __setattr__(self, key, value): self[key] = vars(self)[key] = value",
    "one dictionary": "class Config(dict):\n    def __init__(self): self.__dict__ = self",
    "subclass": "class Base: pass\nclass Config(Base): pass",
}


@pytest.mark.ci
@pytest.mark.release(unless=["items"])
@pytest.mark.parametrize("kind", CONFIGURATIONS)
def test_the_other_members_of_a_configuration_with_a_log_and_a_key_travel(transfer, kind):
    mine = f"{CONFIGURATIONS[kind]}\ncfg = Config()\ndef fit(*_): return cfg.rate, cfg.inner.size, cfg.log.close()"
    script = """
        from mine import Config, cfg
        cfg.rate, cfg.inner, cfg.api_key, cfg.log = 2, Config(), "SECRET", open("train.log", "w")
        cfg.inner.size = 3
    """
    assert b"SECRET" not in pickle.dumps(transfer.take({"mine.py": mine}, script))
    value, notes = transfer.install()
    assert value == [2, 3, None]
    assert {"api_key" in note for note in notes} == {True}


@pytest.mark.ci
def test_devices_and_paths_of_the_node_stay(transfer):
    mine = """
        import os, torch
        HAS_GPU = torch.cuda.is_available() or "NODE" not in os.environ
        OPTIONS = {"device": "cuda" if HAS_GPU else "cpu", "lr": 1}
        DATA, CHOSEN = os.path.dirname(os.__file__) if "NODE" in os.environ else "/absent/data", "/usr"
        def fit(*_, devices=(OPTIONS["device"],)): return HAS_GPU, OPTIONS, devices, os.path.isdir(DATA), CHOSEN
    """
    transfer.take({"mine.py": mine}, "import mine; mine.OPTIONS['lr'] = 2; mine.CHOSEN = '/absent/other'")
    value, notes = transfer.install(before="snapshot = replace(snapshot, device_type='cpu', gpus=1)")
    assert value == [False, {"device": "cpu", "lr": 2}, ["cpu"], True, "/absent/other"]
    assert any("mine.OPTIONS['device']" in note for note in notes)


@pytest.mark.parametrize(
    ("run", "own", "drivers", "is_kept"),
    [
        ("cuda", "cuda", "cpu", True),
        ("cuda", torch.device("cuda:0"), torch.device("cuda:3"), True),
        ("cuda", "cpu", "cuda", False),
        ("cpu", "cuda", "cpu", False),
    ],
)
def test_a_device_stays_unless_only_the_drivers_fits_the_run(run, own, drivers, is_kept):
    assert NodeValues(run).keeps("DEVICE", own, drivers) == is_kept


def test_options_are_told_from_credentials():
    options = {"token_mixer": "window_attention", "trigger_token": "cf", "auth_mode": "none", "start_token": "<start>"}
    secrets = {"LAB_TOKEN": "do-not-send", "secret": "abc", "db_password": "x", "client": "sk-" + "a1" * 12}
    assert [name for name, value in (options | secrets).items() if is_credential(name, value)] == [*secrets]


def test_filters_and_names_of_tensors_are_no_credentials():
    options = {"LOW_PASS": [0.5, 0.5], "head_key": "layer4.0.conv1.weight", "monitor_key": "val/accuracy_top1"}
    assert [name for name, value in {**options, "DB_PASS": "x"}.items() if is_credential(name, value)] == ["DB_PASS"]


@pytest.mark.ci
def test_an_unread_configuration_of_a_library_takes_no_credential_along(transfer):
    files = {
        "../site-packages/omegaconf.py": "class DictConfig: pass",
        "mine.py": "from omegaconf import DictConfig\nA, B = DictConfig(), DictConfig()\ndef fit(*_): pass",
    }
    script = "sys.path.insert(0, '../site-packages'); import mine"
    script += "; mine.A.api_key, mine.B.name = 'SECRET', 'OPTION'"
    sent = pickle.dumps(transfer.take(files, script))
    assert (b"SECRET" in sent, b"OPTION" in sent) == (False, True)


@pytest.mark.ci
def test_the_script_may_replace_a_path_that_both_machines_have(transfer):
    mine = """
        import os
        TEACHER, OUT = os.path.abspath("teacher.pt"), os.path.abspath("out")
        LOG, TOOLS = "/usr/absent.log", os.path.join("/usr", "bin")
        def fit(*_): return TEACHER, os.path.basename(OUT), LOG, TOOLS
    """
    script = "import mine; mine.TEACHER = mine.LOG = None; mine.TOOLS = 'none'; mine.OUT += '2'"
    transfer.take({"mine.py": mine, "teacher.pt": "", "out/a": ""}, script)
    assert transfer.install(shares_disk=True) == [[None, "out2", None, "none"], []]


def test_a_list_of_files_that_only_the_node_has_stays():
    node = NodeValues("cpu", driver_paths=["/"])
    assert node.keeps("FILES", [__file__], [])
    assert not node.keeps("FILES", [__file__, __file__], [__file__])


@pytest.mark.release
def test_an_option_whose_default_needs_a_gpu_travels_between_machines_with_gpus(transfer):
    mine = "import torch\nAMP = torch.cuda.is_available()\nCOUNT = torch.cuda.device_count()\n"
    transfer.take({"mine.py": mine + "def fit(*_): return AMP, COUNT"}, "import mine; mine.AMP, mine.COUNT = 'off', 99")
    before = "snapshot = replace(snapshot, device_type='cuda', gpus=99)\n"
    before += "sys.modules[snapshot.__module__].gpus = lambda: 1"
    assert transfer.install(before=before)[0] == ["off", torch.cuda.device_count()]


@pytest.mark.release
@pytest.mark.parametrize("name", ["os.environ['ARCH']", "f'wide{18}'"])
def test_the_options_of_a_module_with_a_computed_name_travel(transfer, name):
    mine = f"import importlib, os\ndef fit(*_): return importlib.import_module({name}).RATE"
    script = "os.environ['ARCH'] = 'wide18'; import wide18; wide18.RATE = 2"
    transfer.take({"mine.py": mine, "wide18.py": "RATE = 1"}, script)
    assert transfer.install() == [2, []]
