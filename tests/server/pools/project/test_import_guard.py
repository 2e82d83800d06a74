"""A module's import in another process leaves the user's files as they are."""

import pytest
from isolated_cluster import write_files

IMPORTS = "import json, logging, os, pathlib, shutil, subprocess, tempfile, numpy, torch\n"
FIT = "\ndef fit(*_): return 1"
RESULT = {"output/result.txt": "kept"}

DELETIONS = [
    "shutil.rmtree('output', ignore_errors=True)",
    "pathlib.Path('output/result.txt').unlink(missing_ok=True)",
    "os.path.exists('output') and os.rename('output', 'old')",
    "os.system('rm -rf output/*')",
    "subprocess.run(['rm', '-rf', 'output'])",
    "os.system('cd output && rm -f *.txt')",
    "os.system('find output -type f -delete')",
    "os.environ['TORCH_HOME'] = '.'; shutil.rmtree('output', ignore_errors=True)",
]


@pytest.mark.parametrize(("line", "shares_disk"), [*((line, True) for line in DELETIONS), (DELETIONS[1], False)])
def test_a_deletion_is_stopped_and_named(transfer, line, shares_disk):
    transfer.take({"mine.py": IMPORTS + line + FIT})
    value, (message,) = transfer.install(on_node=RESULT, shares_disk=shares_disk)
    assert value == "refused"
    assert all(fact in message for fact in (f"{transfer.project}/mine.py:2", "result.txt", "__main__"))
    assert (transfer.project / "output/result.txt").read_text() == "kept"


def test_a_late_import_is_guarded_and_nothing_imports_it_for_inspection(transfer):
    transfer.take({"mine.py": "def fit(*_): import late", "late.py": IMPORTS + DELETIONS[0], **RESULT})
    assert transfer.install("'late' in sys.modules", shares_disk=True) == [False, []]
    assert transfer.install(shares_disk=True)[0] == "refused"
    assert (transfer.project / "output/result.txt").read_text() == "kept"


def test_an_import_may_delete_its_own_files_and_those_of_the_copy(transfer):
    mine = f"{IMPORTS}{DELETIONS[0]}\nos.mkdir('output')\nwith tempfile.NamedTemporaryFile(): pass{FIT}"
    transfer.take({"mine.py": mine}, "import mine; mine.pathlib.Path('output/a').touch()")
    assert transfer.install() == [1, []]


def test_files_that_an_import_writes_keep_their_contents_and_a_log_continues(transfer):
    mine = """
LOG = open('train.log', 'w')
print('header', file=LOG)
logging.FileHandler('other.log', 'w').close()
logging.getLogger('late').addHandler(logging.FileHandler('other.log', 'w', delay=True))
pathlib.Path('table.csv').write_text('header')
with open('table.csv', 'a') as table: table.write('row')
torch.save(1, 'model.pt')
numpy.savetxt('values.txt', [1])
os.mkdir('output')
def fit(*_):
    logging.getLogger('late').handlers[0]._open().close()
    with LOG: LOG.write(' and more')
"""
    names = ["train.log", "other.log", "table.csv", "model.pt", "values.txt"]
    script = f"import mine; mine.LOG.close(); [mine.pathlib.Path(name).write_text('kept') for name in {names}]"
    transfer.take({"mine.py": IMPORTS + mine}, script)
    assert transfer.install(shares_disk=True) == [None, []]
    assert [(transfer.project / name).read_text() for name in names] == ["kept and more", *["kept"] * 4]


def test_the_process_of_a_study_repeats_no_write(transfer):
    writes = "os.mkdir('output')\npathlib.Path(f'output/{os.getpid()}.log').write_text('begun')"
    transfer.take({"mine.py": f"{IMPORTS}{DELETIONS[0]}\n{writes}{FIT}"})
    write_files(transfer.project, RESULT)
    files = set(transfer.project.rglob("*"))
    assert transfer.install(before="snapshot = replace(snapshot, is_for_study=True)", shares_disk=True) == [1, []]
    assert set(transfer.project.rglob("*")) == files


def test_the_target_of_a_redirection_keeps_its_contents(transfer):
    transfer.take({"mine.py": f"{IMPORTS}os.system('echo new > output/result.txt 2>&1'){FIT}", **RESULT})
    assert transfer.install(on_node=RESULT, shares_disk=True)[0] == 1
    assert (transfer.project / "output/result.txt").read_text() == "kept"


def test_the_process_of_a_study_leaves_no_saved_tensor(transfer):
    transfer.take({"mine.py": f"{IMPORTS}torch.save(1, str(os.getpid())){FIT}"})
    files = set(transfer.project.iterdir())
    assert transfer.install(before="snapshot = replace(snapshot, is_for_study=True)", shares_disk=True) == [1, []]
    assert set(transfer.project.iterdir()) == files
