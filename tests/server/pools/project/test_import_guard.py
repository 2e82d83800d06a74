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
    "for name in os.listdir('output'): os.remove(f'output/{name}')\nos.rmdir('output')",
    "os.truncate('output/result.txt', 0)",
    "os.system('cd output && rm -f *.txt')",
    "os.system('find output -type f -delete')",
    "os.environ['TORCH_HOME'] = '.'; shutil.rmtree('output', ignore_errors=True)",
]
SUBPROCESS = "subprocess.run(['rm', '-rf', 'output'])"


@pytest.mark.ci
@pytest.mark.release(unless=["os.system('find output -type f -delete')-True"])
@pytest.mark.parametrize(("line", "shares_disk"), [*((line, True) for line in DELETIONS), (DELETIONS[1], False)])
def test_a_deletion_is_skipped(transfer, line, shares_disk):
    transfer.take({"mine.py": IMPORTS + line + FIT, "output/result.txt": "earlier"})
    assert transfer.install(on_node=RESULT, shares_disk=shares_disk) == [1, []]
    assert (transfer.project / "output/result.txt").read_text() == "kept"


@pytest.mark.ci
def test_a_deletion_by_a_subprocess_is_stopped_and_named(transfer):
    transfer.take({"mine.py": IMPORTS + SUBPROCESS + FIT})
    value, (message,) = transfer.install(on_node=RESULT, shares_disk=True)
    assert value == "refused"
    assert all(fact in message for fact in (f"{transfer.project}/mine.py:2", "result.txt", "__main__"))
    assert (transfer.project / "output/result.txt").read_text() == "kept"


@pytest.mark.ci
def test_a_late_import_is_guarded_and_nothing_imports_it_for_inspection(transfer):
    transfer.take({"mine.py": "def fit(*_): import late", "late.py": IMPORTS + SUBPROCESS, **RESULT})
    assert transfer.install("'late' in sys.modules", shares_disk=True) == [False, []]
    assert transfer.install(shares_disk=True)[0] == "refused"
    assert (transfer.project / "output/result.txt").read_text() == "kept"


@pytest.mark.release
def test_an_import_may_delete_its_own_files_and_those_of_the_copy(transfer):
    mine = f"{IMPORTS}{DELETIONS[0]}\nos.mkdir('output')\nwith tempfile.NamedTemporaryFile(): pass{FIT}"
    transfer.take({"mine.py": mine}, "import mine; mine.pathlib.Path('output/a').touch()")
    assert transfer.install() == [1, []]


@pytest.mark.ci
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


@pytest.mark.ci
def test_the_files_that_an_import_adds_stay(transfer):
    writes = "os.mkdir('output')\nLOG = open(f'output/{os.getpid()}.log', 'w')\ntorch.save(1, f'output/{os.getpid()}')"
    transfer.take({"mine.py": f"{IMPORTS}{DELETIONS[0]}\n{writes}\ndef fit(*_): print('line', file=LOG, flush=True)"})
    write_files(transfer.project, RESULT)
    assert transfer.install(shares_disk=True) == [None, []]
    assert sorted(path.read_text() for path in transfer.project.glob("output/*.log")) == ["", "line\n"]
    assert len([*transfer.project.glob("output/*")]) == 5


@pytest.mark.ci
@pytest.mark.parametrize("removal", ["os.remove('tmp')", "subprocess.run(['rm', 'tmp'])"])
def test_an_import_removes_the_scratch_file_of_its_own_command(transfer, removal):
    transfer.take({"mine.py": f"{IMPORTS}os.system('echo 1 > tmp')\n{removal}{FIT}"})
    assert transfer.install(shares_disk=True) == [1, []]
    assert not (transfer.project / "tmp").exists()


@pytest.mark.ci
def test_the_target_of_a_redirection_keeps_its_contents(transfer):
    transfer.take({"mine.py": f"{IMPORTS}os.system('echo new > output/result.txt 2>&1'){FIT}", **RESULT})
    assert transfer.install(on_node=RESULT, shares_disk=True)[0] == 1
    assert (transfer.project / "output/result.txt").read_text() == "kept"
