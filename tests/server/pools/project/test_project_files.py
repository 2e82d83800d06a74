"""Which files travel, and what becomes of a node's copy."""

import os
import time
from pathlib import Path

import forked
import pytest

from fedgen.clients.project.private_folder import LOCK, PREFIX, remove_abandoned_folders
from fedgen.server.pools.project.notes import changed_file_warnings, lost_files_warning, sending_notes


@pytest.mark.ci
def test_the_roots_code_and_named_configuration_travel_with_their_variables(transfer):
    mine = """
        import json, os, pathlib, pkgutil
        def fit(*_):
            config = json.loads(pathlib.Path(os.environ["ROOT"], "configs", "deep", "net.json").read_text())
            return pkgutil.resolve_name(config["target"]), os.environ[config["rate"][9:-1]], os.listdir("../data")
    """
    files = {
        ".project-root": "",
        "scripts/mine.py": mine,
        "src/models/net.py": "WIDTH = 7",
        "configs/deep/net.json": '{"target": "src.models.net.WIDTH", "rate": "${oc.env:STEP}"}',
        "configs/account.json": '{"private_key": "SECRET"}',
        "scripts/patients.csv": "",
        "notes/diary.yaml": "",
        "../storage/samples.bin": "",
    }
    script = """
        os.environ.update(ROOT=os.getcwd(), STEP="2")
        os.symlink("../storage", "data")
        os.symlink("../snapshot", "snapshot")
        os.chdir("scripts")
        sys.path.insert(0, os.getcwd())
    """
    snapshot = transfer.take(files, script)
    assert transfer.names(snapshot.files) == set(list(files)[:4])
    assert "4 files" in next(sending_notes(snapshot))
    assert transfer.install() == [[7, "2", ["samples.bin"]], []]


@pytest.mark.ci
def test_files_with_computed_names_travel(transfer):
    mine = "NAME = ''\ndef fit(*_): return f'client_{1}.csv', NAME + '.npy', NAME, f'results/{NAME}.txt', 'index.txt'"
    files = {"mine.py": mine, "client_3.csv": "", "a.npy": "", "set.bin": "", "index.txt": "b.png", "b.png": ""}
    snapshot = transfer.take({**files, "patients.csv": "", "diary.txt": ""}, "import mine; mine.NAME = 'set.bin'")
    assert transfer.names(snapshot.files) == set(files)
    assert "runtime.send" in snapshot.explain("No such file: 'patients.csv'")
    assert "runtime.send" in snapshot.explain("FileNotFoundError: '../elsewhere/x.npy'")
    assert "runtime.send" not in snapshot.explain("the GPU is lost")


@pytest.mark.ci
def test_from_a_home_folder_only_imported_code_and_named_files_travel(transfer):
    files = {"mine.py": "def fit(*_): return 'Documents/words.txt', '*.csv'", "Documents/words.txt": ""}
    others = dict.fromkeys([".git/HEAD", "other.py", "taxes.csv", "Documents/diary.txt", "Downloads/tool.py"], "")
    snapshot = transfer.take(files | others, "os.environ['HOME'] = os.getcwd()")
    assert transfer.names(snapshot.files) == set(files)


@pytest.mark.ci
def test_output_folders_exist_and_written_files_other_than_caches_are_named_once(transfer):
    mine = """
        import os, pathlib
        def fit(*_):
            os.environ["TORCH_HOME"] = "."
            for name in ("__pycache__/f.nbi", "feature_cache/0", "labels.cache"):
                pathlib.Path(name).parent.mkdir(exist_ok=True)
                pathlib.Path(name).write_text("x")
            for name in ("empty/a/b", "logs/cache_size=2.csv"):
                pathlib.Path(name).write_text("x")
    """
    transfer.take({"mine.py": mine, ".gitignore": "logs/", "logs/old": ""}, "os.makedirs('empty/a')")
    before = "from fedgen.clients.project.auditing import take_lost_files as take"
    (_, written, again), _ = transfer.install("[mine.fit(), [*map(str, take())], take()]", before=before)
    assert (transfer.names(written), again) == ({"empty/a/b", "logs/cache_size=2.csv"}, [])


def test_lost_files_that_differ_only_in_their_numbers_are_named_once():
    named = set()
    assert "round1.pt" in lost_files_warning([Path("round1.pt")], named)
    assert not lost_files_warning([Path("round1.pt"), Path("round20.pt")], named)
    assert "wrote best.pt into" in lost_files_warning([Path("round21.pt"), Path("best.pt")], named)


SAVES = """
    import pathlib
    OUT = pathlib.Path(__file__).parent / "checkpoints"
    def fit(*_): return (OUT / "client.pt").write_text("x"), "last.txt", "own.yaml"
"""


@pytest.mark.ci
@pytest.mark.release(unless=["replaced by an older file"])
@pytest.mark.parametrize("change", ["rewritten", "deleted", "replaced by an older file", "only the output is shared"])
def test_an_absolute_path_on_a_shared_disk_is_written_where_it_points(transfer, change):
    snapshot = transfer.take({"mine.py": SAVES, "checkpoints/last.txt": "1", "own.yaml": "", "../older": "2"})
    last = transfer.project / "checkpoints/last.txt"
    assert last in snapshot.files
    if change == "rewritten":
        last.write_text("2")
    elif change == "deleted":
        last.unlink()
    elif change == "replaced by an older file":
        (transfer.folder / "older").replace(last)
    else:
        transfer.project.rename(transfer.folder / "moved")
        transfer.project.mkdir()
        (transfer.folder / "moved/checkpoints").rename(last.parent)
    assert transfer.install(shares_disk=True)[1] == []
    assert last.with_name("client.pt").read_text() == "x"


@pytest.mark.release
def test_a_newer_checkout_that_lacks_a_file_is_no_shared_disk(transfer):
    mine = {"mine.py": "import pathlib\ndef fit(*_): return pathlib.Path('split.json').read_text()"}
    transfer.take({**mine, "split.json": "[1]"})
    assert transfer.install(on_node=mine) == ["[1]", []]


@pytest.mark.ci
def test_a_library_with_the_name_of_the_users_package_is_no_version_of_it(transfer):
    files = {
        "mine.py": "import tqdm\ndef fit(*_): return tqdm.Options.rate",
        "tqdm/__init__.py": "class Options: rate = 1",
    }
    forget = "[sys.modules.pop(name) for name in [*sys.modules] if name.partition('.')[0] == 'tqdm']"
    transfer.take(files, f"{forget}\nimport tqdm\ntqdm.Options.rate = 2")
    assert transfer.install(before=forget) == [2, []]


@pytest.mark.ci
def test_a_changed_configuration_is_named_and_a_longer_log_is_not(transfer):
    snapshot = transfer.take({"mine.py": "def fit(*_): return 'a.yaml', 'b.log'", "a.yaml": "1", "b.log": "1"})
    for name in ("a.yaml", "b.log"):
        (transfer.project / name).write_text("12")
    (warning,) = changed_file_warnings(snapshot)
    assert "a.yaml" in warning


@pytest.mark.ci
def test_the_copy_of_a_killed_process_is_removed_without_following_links(tmp_path):
    (tmp_path / "kept").touch()
    code = "from fedgen.clients.project.private_folder import private_folder as folder\n"
    code += "(folder() / 'link').symlink_to(os.getcwd()); print(folder(), flush=True); os.kill(os.getpid(), 9)"
    folder = forked.python(code, tmp_path).stdout.strip()
    assert PREFIX in folder
    while os.path.exists(folder):
        time.sleep(0.01)
    assert (tmp_path / "kept").exists()


def test_only_abandoned_copies_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    for name, mode in ((f"{PREFIX}abandoned", 0o700), (f"{PREFIX}notes", 0o755), ("other", 0o700)):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
        (tmp_path / name / LOCK).touch()
    (tmp_path / f"{PREFIX}link").symlink_to("other")
    (tmp_path / f"{PREFIX}abandoned/link").symlink_to("../other")
    remove_abandoned_folders()
    assert {path.parent.name for path in tmp_path.glob(f"*/{LOCK}")} == {f"{PREFIX}notes", f"{PREFIX}link", "other"}


@pytest.mark.ci
def test_unusual_names_and_compiled_modules_travel(transfer):
    mine = """
        NAMES = "alpha=0.5.bin", f"fold={1}.npz", "part_?.npy", "set[0-9].pt", "rate_%.1f.dat", "a.tsv,b.tsv"
        def fit(*_): import fast
    """
    names = ["alpha=0.5.bin", "fold=1.npz", "part_1.npy", "set1.pt", "rate_0.1.dat", "a.tsv", "b.tsv", "fast.so"]
    snapshot = transfer.take({"mine.py": mine, **dict.fromkeys([*names, "patients.csv"], "")})
    assert transfer.names(snapshot.files) == {"mine.py", *names}


@pytest.mark.ci
def test_a_common_word_sends_no_data_of_other_code(transfer):
    code = {"scripts/mine.py": "def fit(*_): return 'test', 'test.csv', 'data'", "old/test.py": "open('patients.csv')"}
    others = dict.fromkeys([".git/HEAD", "old/patients.csv", "data/records.json"], "")
    script = "os.symlink('../snapshot', 'snapshot'); os.chdir('scripts'); sys.path.insert(0, os.getcwd())"
    snapshot = transfer.take(code | others, script)
    assert transfer.names(snapshot.files) == set(code)


@pytest.mark.release
def test_a_target_in_a_configuration_brings_what_its_imports_name(transfer):
    files = {
        "mine.py": "def fit(*_): return 'run.yaml'",
        "run.yaml": "target: nets.Dense\nfolder: $STORE/train",
        "nets/__init__.py": "from .dense import Dense",
        "nets/dense.py": "import sizes\nclass Dense: pass",
        "sizes.py": "open('widths.bin')",
        "widths.bin": "",
    }
    snapshot = transfer.take(files, "os.environ['STORE'] = '/store'")
    assert (transfer.names(snapshot.files), snapshot.environment) == (set(files), {"STORE": "/store"})


@pytest.mark.release
def test_a_folder_with_only_a_placeholder_exists_on_the_node(transfer):
    transfer.take({"mine.py": "import os\ndef fit(*_): return os.listdir('weights')", "weights/.gitkeep": ""})
    assert transfer.install() == [[], []]
