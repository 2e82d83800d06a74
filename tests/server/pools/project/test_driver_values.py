"""Workers get the driver's values, except for devices, local paths, credentials and unused data."""

import pickle

import pytest
import torch

from fedgen.clients.project.node_values import NodeValues
from fedgen.server.pools.project.credentials import is_credential


def test_options_that_the_analysis_misses_travel(transfer):
    files = {
        "mine.py": "import other\nO = {'a': [1]}\nclass C: b = 1\ndef fit(*_): return eval('O, C.b, other.NAME')",
        "other.py": "NAME = 'x'",
    }
    transfer.take(files, "import mine; mine.O['a'] = [2]; mine.C.b = 3; mine.other.NAME = 'y'")
    assert transfer.install() == [[{"a": [2]}, 3, "y"], []]


def test_a_value_from_a_file_that_stays_behind_travels(transfer):
    mine = "import os\nRATE = 2 if os.path.exists('.local') else 1\ndef fit(*_): return RATE"
    transfer.take({"mine.py": mine, ".local": ""})
    assert transfer.install() == [2, []]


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
