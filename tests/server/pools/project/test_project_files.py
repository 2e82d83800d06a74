"""Which files travel, and what becomes of a node's copy."""

import os
import time

import forked

from fedgen.clients.project.private_folder import LOCK, PREFIX, remove_abandoned_folders
from fedgen.server.pools.project.notes import changed_file_warnings, sending_notes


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


def test_files_with_computed_names_travel(transfer):
    mine = "NAME = ''\ndef fit(*_): return f'client_{1}.csv', NAME + '.npy', NAME, f'results/{NAME}.txt', 'index.txt'"
    files = {"mine.py": mine, "client_3.csv": "", "a.npy": "", "set.bin": "", "index.txt": "b.png", "b.png": ""}
    snapshot = transfer.take({**files, "patients.csv": "", "diary.txt": ""}, "import mine; mine.NAME = 'set.bin'")
    assert transfer.names(snapshot.files) == set(files)
    assert "runtime.send" in snapshot.explain("No such file: 'patients.csv'")


def test_from_a_home_folder_only_imported_code_and_named_files_travel(transfer):
    files = {"mine.py": "def fit(*_): return 'Documents/words.txt', '*.csv'", "Documents/words.txt": ""}
    others = dict.fromkeys([".git/HEAD", "other.py", "taxes.csv", "Documents/diary.txt", "Downloads/tool.py"], "")
    snapshot = transfer.take(files | others, "os.environ['HOME'] = os.getcwd()")
    assert transfer.names(snapshot.files) == set(files)


def test_output_folders_exist_and_written_files_are_named_once(transfer):
    mine = "import pathlib\ndef fit(*_): [pathlib.Path(name).write_text('x') for name in ('empty/a/b', 'logs/c')]"
    transfer.take({"mine.py": mine, ".gitignore": "logs/", "logs/old": ""}, "os.makedirs('empty/a')")
    before = "from fedgen.clients.project.files import take_written_files as take"
    (_, written, again), _ = transfer.install("[mine.fit(), [*map(str, take())], take()]", before=before)
    assert (transfer.names(written), again) == ({"empty/a/b", "logs/c"}, [])


def test_a_changed_configuration_is_named_and_a_longer_log_is_not(transfer):
    snapshot = transfer.take({"mine.py": "def fit(*_): return 'a.yaml', 'b.log'", "a.yaml": "1", "b.log": "1"})
    for name in ("a.yaml", "b.log"):
        (transfer.project / name).write_text("12")
    (warning,) = changed_file_warnings(snapshot)
    assert "a.yaml" in warning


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


def test_unusual_names_and_compiled_modules_travel(transfer):
    mine = """
        NAMES = "alpha=0.5.bin", f"fold={1}.npz", "part_?.npy", "set[0-9].pt", "rate_%.1f.dat", "a.tsv,b.tsv"
        def fit(*_): import fast
    """
    names = ["alpha=0.5.bin", "fold=1.npz", "part_1.npy", "set1.pt", "rate_0.1.dat", "a.tsv", "b.tsv", "fast.so"]
    snapshot = transfer.take({"mine.py": mine, **dict.fromkeys([*names, "patients.csv"], "")})
    assert transfer.names(snapshot.files) == {"mine.py", *names}


def test_a_common_word_sends_no_data_of_other_code(transfer):
    code = {"scripts/mine.py": "def fit(*_): return 'test', 'test.csv', 'data'", "old/test.py": "open('patients.csv')"}
    others = dict.fromkeys([".git/HEAD", "old/patients.csv", "data/records.json"], "")
    script = "os.symlink('../snapshot', 'snapshot'); os.chdir('scripts'); sys.path.insert(0, os.getcwd())"
    snapshot = transfer.take(code | others, script)
    assert transfer.names(snapshot.files) == set(code)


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


def test_a_folder_with_only_a_placeholder_exists_on_the_node(transfer):
    transfer.take({"mine.py": "import os\ndef fit(*_): return os.listdir('weights')", "weights/.gitkeep": ""})
    assert transfer.install() == [[], []]
