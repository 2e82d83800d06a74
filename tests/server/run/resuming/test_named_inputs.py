"""The identity of a run has the files, environment variables and packages that its code names, and no others."""

import json
import os
import sys
from dataclasses import replace
from importlib import invalidate_caches
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest
from messages import missing
from studies import SMALL, play_here

from fedgen import Experiment, SettingError, resume, run, sweep
from fedgen.server.run.resuming.code_changes import CurrentCode
from fedgen.server.store import own_sources
from fedgen.server.store.code_identity import CodeChanges, CodeIdentity

IMPORTS = "import argparse, functools, glob, os, sys, threading\nfrom pathlib import Path\n"
RULE = "def rule(updates):\n    return "


@pytest.fixture
def start(tmp_path, monkeypatch):
    """start(script, files) executes a script as a new process would, and returns an experiment with its `rule`."""
    project = tmp_path / "project"
    project.mkdir()
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(project)
    monkeypatch.chdir(project)

    def forget_project():
        for name in ("helpers", "settings"):
            sys.modules.pop(name, None)

    def start(source, files=(), rounds=1):
        forget_project()
        for name, text in {"main.py": IMPORTS + source, **dict(files)}.items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)
        invalidate_caches()
        script = ModuleType("__main__")
        script.__file__ = str(project / "main.py")
        monkeypatch.setitem(sys.modules, "__main__", script)
        exec(compile(IMPORTS + source, script.__file__, "exec"), vars(script))
        tables = SMALL | {"federation": {"rounds": rounds, "cohort": 6}, "runtime": {"backend": "serial"}}
        return Experiment(**tables, aggregation={"rule": script.rule}, tracking={"report": False})

    yield start
    forget_project()


def identity(experiment):
    return CurrentCode().identity(experiment, Path("runs", "a"))


def stored(code):
    return replace(CodeIdentity.read(json.loads(json.dumps(code.record())), Path("runs", "a")), interrupted=None)


def having_read(code, *files):
    return replace(code, inputs=replace(code.inputs, read=files))


def changes_by_edit(start, source, file, others=()):
    before = stored(identity(start(source, {**dict(others), file: "X = 1"})))
    return before.changes_to(identity(start(source, {file: "X = 2"})))


READ = {
    "any reader": (f"{RULE}reader('pre.pt')", "pre.pt"),
    "variable": (f"NAME = 'weights/pre.pt'\n{RULE}reader(NAME)", "weights/pre.pt"),
    "beside the script": (f"HERE = Path(__file__).parent\n{RULE}reader(HERE / 'a' / 'pre.pt')", "a/pre.pt"),
    "path": (f"FILE = Path('a/pre.pt').absolute()\n{RULE}reader(FILE)", "a/pre.pt"),
    "outside the project": (f"{RULE}reader('../shared/pre.pt')", "../shared/pre.pt"),
    "option": (f"args = argparse.Namespace(init='pre.pt')\n{RULE}reader(args.init)", "pre.pt"),
    "options passed on": (
        f"args = argparse.Namespace(init='pre.pt')\nread = lambda o: reader(o.init)\n{RULE}read(args)",
        "pre.pt",
    ),
    "partial": ("rule = functools.partial(lambda updates, name: reader(name), name='pre.pt')", "pre.pt"),
    "pattern": (f"{RULE}reader(f'prior_{{len(updates)}}.npy')", "prior_6.npy"),
    "tensors named like a credential": (f"{RULE}reader('prompt_keys.pt')", "prompt_keys.pt"),
    "parquet": (f"{RULE}reader('token_counts.parquet')", "token_counts.parquet"),
    "saved and loaded": (f"{RULE}torch.save(updates, 'pre.pt'), reader('pre.pt')", "pre.pt"),
    "written and read": (f"{RULE}open('a.txt', 'w'), reader('a.txt')", "a.txt"),
    "written and read variable": (f"FILE = Path('a.txt')\n{RULE}FILE.open('w'), reader(FILE)", "a.txt"),
    "written, and read by another name": (f"A, B = 'a.txt', ['a.txt']\n{RULE}open(A, 'w'), reader(B[0])", "a.txt"),
    "written, and read by a pattern": (f"{RULE}open('a_1.txt', 'w'), reader(f'a_{{updates}}.txt')", "a_1.txt"),
    "updated": (f"{RULE}open('a.txt', 'a+')", "a.txt"),
    "stem": (f"KIND = 'small'\n{RULE}reader(KIND + '.yaml')", "small.yaml"),
    "glob": (f"{RULE}Path('priors').glob('*.pt')", "priors/a.pt"),
    "folder": (f"{RULE}from_pretrained('my_model')", "my_model/model.safetensors"),
    "lambda": ("rule = lambda updates: reader(f'priors/{len(updates)}.pt')", "priors/6.pt"),
    "import of a partial": (
        "def f(updates, k):\n    from helpers import X\n    return X\nrule = functools.partial(f, k=1)",
        "helpers.py",
    ),
    "import of a closure": (
        "def g():\n    def f(updates):\n        import helpers\n        return helpers.X\n    return f\nrule = g()",
        "helpers.py",
    ),
    "import of a method": (
        "class A:\n    def __call__(self, updates):\n        from helpers import X\n        return X\nrule = A()",
        "helpers.py",
    ),
    "import of a function": ("def rule(updates):\n    from helpers import X\n    return X", "helpers.py"),
    "import without a source": (
        "exec('def f(updates, k):\\n    from helpers import X')\nrule = functools.partial(f, k=1)",
        "helpers.py",
    ),
}
UNREAD = {
    "other function": (f"def other():\n    return open('pre.pt')\n{RULE}1", "pre.pt"),
    "other option": (f"args = argparse.Namespace(lr=1, table='a.csv')\n{RULE}args.lr", "a.csv"),
    "option passed on": (f"args = argparse.Namespace(lr=1, table='a.csv')\n{RULE}print(args)", "a.csv"),
    "output passed on": (f"CONFIG = dict(lr=1, output_dir='first')\n{RULE}print(**CONFIG)", "first/a.csv"),
    "key": (f"{RULE}updates['data']", "data/a.csv"),
    "docstring": ("def rule(updates):\n    'pre.pt'", "pre.pt"),
    "metric": (f"{RULE}f'loss_{{updates}}'", "loss_curve.png"),
    "neighbour": (f"{RULE}reader(os.path.join('weights', 'pre.pt'))", "weights/other.pt"),
    "log": (f"{RULE}open('train.log', 'a')", "train.log"),
    "appended": (f"def note(text):\n    open('progress.txt', 'a').close()\nnote(0)\n{RULE}note(1)", "progress.txt"),
    "saved by torch": (f"{RULE}torch.save(updates, 'best.pt')", "best.pt"),
    "saved by safetensors": (f"{RULE}save_file(updates, 'best.safetensors')", "best.safetensors"),
    "saved by NumPy": (f"{RULE}np.save('best.npy', updates)", "best.npy"),
    "written variable": (f"FILE = 'progress.txt'\n{RULE}open(FILE, mode='wb')", "progress.txt"),
    "written path": (f"FILE = Path('progress.txt')\n{RULE}FILE.write_text('')", "progress.txt"),
    "written option": (f"args = argparse.Namespace(trace='a.csv')\n{RULE}open(args.trace, 'a')", "a.csv"),
    "written in a folder": (f"TOP = Path('exp')\n{RULE}TOP.mkdir(), (TOP / 'a.csv').open('a')", "exp/a.csv"),
    "open log and lock": (f"LOG, LOCK = open(os.devnull, 'a'), threading.Lock()\nLOG.close()\n{RULE}LOG, LOCK", "a"),
    "other name of an import": ("def rule(updates):\n    from helpers import Y\n    return Y", "helpers.py"),
}


@pytest.mark.parametrize("case", READ)
def test_a_change_of_what_the_code_reads_is_found(start, case):
    source, file = READ[case]
    changes = changes_by_edit(start, source, file)
    is_code = file.endswith(".py")
    counts = is_code or file.endswith(("pre.pt", "keys.pt", ".parquet"))  # tensor files that are named in full
    assert [name for name in (changes.files if counts else changes.guesses) if name.endswith(file.removeprefix(".."))]
    assert bool(changes.changed) == counts
    assert not changes.unknown


@pytest.mark.parametrize("case", UNREAD)
def test_other_files_neither_count_nor_get_a_note(start, case):
    changes = changes_by_edit(start, *UNREAD[case], others={"weights/pre.pt": ""})
    assert changes == CodeChanges()


@pytest.mark.parametrize(("file", "is_read"), [("pre.pt", True), ("table.csv", False)])
def test_configuration_files_and_imports_name_further_files(start, file, is_read):
    helpers = "def read():\n    return parse('a.yaml')['init']"
    others = {"helpers.py": helpers, "a.yaml": "init: pre.pt\ntable: table.csv"}
    source = "def rule(updates):\n    import helpers\n    return helpers.read()"
    changes = changes_by_edit(start, source, file, others)
    assert changes.guesses | changes.files == ({file} if is_read else set())


@pytest.mark.parametrize(
    ("source", "unknown"),
    [
        (f"{RULE}open(str(updates))", "rule calls open"),
        (f"{RULE}eval('1')", "rule calls eval"),
        ("import settings\ndef rule(updates):\n    import helpers", "rule imports helpers"),
    ],
)
def test_what_cannot_be_checked_is_named(start, source, unknown):
    assert identity(start(source, {"helpers.py": "import settings", "settings.py": ""})).unknown == {unknown}


@pytest.mark.parametrize(
    "read", ["os.environ.get(f'LAB_{name.upper()}')", "os.getenv(PREFIX + '_' + name.upper())", "library('LAB_SCALE')"]
)
@pytest.mark.parametrize("name", ["LAB_SCALE", "LAB_SEEDS", "LAB_JOB_ID", "LAB_API_KEY"])
def test_an_environment_variable_counts_whichever_function_reads_it(start, monkeypatch, read, name):
    source = f"PREFIX = 'LAB'\ndef get(name):\n    return {read}\n{RULE}get('scale'), get('job_id'), get('api_key')"
    before = stored(identity(start(source)))
    monkeypatch.setenv(name, "12345678")
    expected = {"os.environ['LAB_SCALE']"} if name == "LAB_SCALE" else set()
    assert before.changes_to(identity(start(source))).changed == expected


def test_a_crowded_folder_is_named_and_hides_no_other_file(start, monkeypatch):
    for module in ("named_files", "current_inputs"):
        monkeypatch.setattr(f"fedgen.server.run.resuming.{module}.FEW_FILES", 1)
    others = {f"many/{number}.pt": "1" for number in range(3)}
    changes = changes_by_edit(start, f"{RULE}os.listdir('many'), reader('pre.pt')", "pre.pt", others)
    assert (changes.files, changes.unknown) == ({"pre.pt"}, {"many/ names more than 1 files"})


@pytest.mark.parametrize("file", ["api_key.txt", "token_weights.txt", "params.env", "secrets/a.json", "a/token.txt"])
def test_a_file_named_like_a_credential_is_compared_by_its_time_alone(start, file):
    def code(text, modified):
        experiment = start(f"{RULE}reader({file.removesuffix('/token.txt')!r})", {file: text})
        os.utime(file, (modified, modified))
        return identity(experiment)

    first, edited = code("1", modified=1), code("2", modified=3)
    assert first.record() == edited.record()
    assert file not in json.dumps(first.record())
    before = replace(stored(first), began=2)
    assert before.changes_to(first) == CodeChanges()
    assert before.changes_to(edited) == CodeChanges(guesses={file})
    as_output = replace(before, inputs=replace(before.inputs, written=first.found_files.written_since()))
    assert as_output.changes_to(edited) == CodeChanges()


def test_nothing_of_a_credential_is_recorded(start, monkeypatch):
    source = f"COPY = os.environ['HF_TOKEN']\n{RULE}COPY, os.environ['HF_TOKEN']"
    records = []
    for token in ("first-value", "second-value"):
        monkeypatch.setenv("HF_TOKEN", token)
        records.append(json.dumps(identity(start(source)).record()))
    assert records[0] == records[1]
    assert "HF_TOKEN" not in records[0]
    now = identity(start(source))
    earlier = replace(stored(now), inputs=None, variables={**now.variables, "COPY": "1", "os.environ['HF_TOKEN']": "1"})
    assert not earlier.changes_to(now).changed


@pytest.mark.ci
@pytest.mark.parametrize("option", ["--hf-token {}", "--hf-token={}"])
def test_nothing_of_a_credential_on_the_command_line_is_recorded(start, monkeypatch, option):
    parser = "parser = argparse.ArgumentParser()\nparser.add_argument('--hf-token')\nargs = parser.parse_args()\n"
    source = f"{parser}{RULE}updates.mean(0) * bool(args.hf_token and sys.argv)"
    for rounds, token in enumerate(("first-value", "second-value"), start=1):
        monkeypatch.setattr(sys, "argv", ["main.py", *option.format(token).split()])
        result = run(start(source, rounds=rounds), "runs/a", resume=True)
        assert token not in Path("runs/a/environment.json").read_text()
    assert not [warning for warning in result.warnings if "cannot be checked" in warning]


def test_options_that_an_earlier_version_hashed_as_a_whole_are_compared_in_that_way(start):
    def define(shift):
        options = f"args = argparse.Namespace(scale=1, shift={shift})\n"
        return start(f"{options}read = lambda own: own.shift\nscale = lambda: args.scale\n{RULE}read(args) * scale()")

    with patch("fedgen.custom.analysis.option_fields.simple_calls", return_value=()):
        earlier = replace(stored(identity(define(1))), inputs=None)
    assert {"args", "args.scale"} <= earlier.variables.keys()
    assert not earlier.changes_to(identity(define(1))).changed
    for shift, changed in ((1, set()), (2, {"args"})):
        now = CurrentCode().identity(define(shift), Path("runs", "a"), like=earlier)
        assert earlier.changed_variables(now).changed == changed


def test_a_large_file_is_hashed_again_only_if_its_size_or_time_changes(tmp_path):
    file = tmp_path / "large.pt"
    file.write_bytes(bytes(own_sources.LARGE_BYTES + 1))
    with patch.object(own_sources.hashes, "file_digest", wraps=own_sources.hashes.file_digest) as digest:
        assert own_sources.hash_file(file) == own_sources.hash_file(file)
        assert digest.call_count == 1
        os.utime(file, (1, 1))
        own_sources.hash_file(file)
        assert digest.call_count == 2


@pytest.mark.parametrize(("modified", "guesses"), [(1, set()), (3, {"pre.pt"})])
def test_an_earlier_record_gets_a_note_only_for_newer_files(start, modified, guesses):
    experiment = start(f"{RULE}reader('pre.pt')", {"pre.pt": "1"})
    os.utime("pre.pt", (modified, modified))
    changes = replace(stored(identity(experiment)), inputs=None, began=2).changes_to(identity(experiment))
    assert changes == CodeChanges(guesses=guesses)


@pytest.mark.parametrize(
    ("last_round", "is_refused", "is_noted"), [(0, False, False), (1, True, False), (3, False, True)]
)
def test_a_killed_run_may_have_written_a_file_without_recording_that(start, last_round, is_refused, is_noted):
    source = f"{RULE}writer('progress.txt')"
    killed = replace(stored(identity(start(source, {"progress.txt": "1"}))), interrupted=last_round)
    experiment = start(source, {"progress.txt": "2"})
    os.utime("progress.txt", (2, 2))
    changes = having_read(killed, "progress.txt").changes_to(having_read(identity(experiment), "progress.txt"))
    assert (bool(changes.changed), bool(changes.guesses)) == (is_refused, is_noted)


@pytest.mark.parametrize(
    ("path", "is_guess"),
    [("f'saved/{name}.pt'", False), ("Path('saved', f'{name}.pt')", False), ("f'saved/final{name}.pt'", True)],
)
def test_the_script_may_save_further_checkpoints_beside_those_of_a_run(start, path, is_guess):
    source = f"def save(name):\n    return {path}\n{RULE}save('last'), 'saved/last.pt'"
    code = identity(start(source))
    start(source, {"saved/last.pt": "1"})
    before = replace(stored(code), inputs=replace(code.inputs, written=code.found_files.written_since()))
    changes = before.changes_to(identity(start(source, {"saved/final.pt": "1", "saved/final2.pt": "1"})))
    assert (bool(changes.guesses), changes.changed, changes.unknown) == (is_guess, set(), set())


WRITING = """
def rule(updates):
    with open("progress.txt", "a") as log:
        print(updates.norm(), file=log)
    if not Path("cache.bin").exists():
        Path("cache.bin").write_text(str(updates.norm()))
    Path("saved", f"step_{len(os.listdir('saved'))}.pt").write_text("1")
    return updates.mean(0) * float(Path("saved/scale.pt").read_text())
"""


@pytest.mark.ci
def test_a_run_resumes_after_its_own_writes_but_not_with_another_checkpoint(start):
    run(start(WRITING, {"saved/scale.pt": "1"}), "runs/a")
    for rounds in (2, 3):
        result = run(start(WRITING, {"saved/scale.pt": "1"}, rounds), "runs/a", resume=True)
    assert not [warning for warning in result.warnings if "cannot be checked" in warning]
    with pytest.raises(SettingError, match=r"saved/scale\.pt"):
        run(start(WRITING, {"saved/scale.pt": "2"}, rounds=4), "runs/a", resume=True)


@pytest.mark.ci
def test_a_resume_notes_another_command_line_but_no_function_that_was_imported_meanwhile(start, monkeypatch):
    source = "def f(updates):\n    from helpers import mean\n    return mean(updates)\nrule = functools.partial(f)"
    helpers = "import sys\ndef mean(updates):\n    return updates.mean(0) * bool(sys.argv)"
    experiment = start(source, {"helpers.py": helpers})
    run(experiment, "runs/a")
    monkeypatch.setattr(sys, "argv", ["main.py", "--hidden", "64"])
    result = resume("runs/a", experiment=experiment, rounds=2)
    [note] = [warning for warning in result.warnings if "cannot be checked" in warning]
    assert "command line" in note
    assert "helpers" not in note


@pytest.mark.ci
def test_a_study_warns_once_of_other_versions_and_command_lines(start, monkeypatch):
    def study(arguments, version):
        monkeypatch.setattr(sys, "argv", ["main.py", *arguments])
        monkeypatch.setattr("importlib.metadata.version", lambda name: version)
        source = f"import scipy\n{RULE}updates.mean(0) * bool(scipy and sys.argv)"
        done = sweep(start(source), out="study", seeds=2)
        return {json.loads((each.folder / "environment.json").read_text())["run_id"] for each in done.runs}, done

    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.Study.write", lambda self: None)
    ids, _ = study(["--hidden", "8"], "1")
    assert not study(["--hidden", "8"], "1")[1].index.warnings
    later_ids, later = study(["--hidden", "64"], "2")
    assert later_ids == ids
    of_versions, of_command = later.index.warnings
    assert "scipy 1 instead of 2 and torch 1 instead of 2" in of_versions
    assert "command line" in of_command
    assert all(each.folder.name in of_versions for each in later.runs)


def of_guesses(warnings):
    return [warning for warning in warnings if "named by your code" in warning]


SCALED = f"{RULE}updates.mean(0) * float(Path('scale.txt').read_text()) * os.path.getsize('size.txt')"


@pytest.mark.ci
def test_only_a_file_that_the_run_was_seen_to_read_refuses_it(start):
    script = f"open('size.txt').close()\n{SCALED}"  # which reads it before the run
    run(start(script, {"scale.txt": "1", "size.txt": "1"}), "runs/a")
    result = run(start(script, {"size.txt": "22"}, rounds=2), "runs/a", resume=True)
    [warning] = of_guesses(result.warnings)
    assert warning.startswith("size.txt:")
    with pytest.raises(SettingError, match=r"^scale\.txt: "):
        run(start(script, {"scale.txt": "2"}, rounds=3), "runs/a", resume=True)


@pytest.mark.ci
def test_a_record_of_version_0_7_has_only_guesses(start, monkeypatch):
    source = f"{SCALED} * bool(os.environ['WANDB_RUN_ID'])"
    monkeypatch.setenv("WANDB_RUN_ID", "first")
    run(start(source, {"scale.txt": "1", "size.txt": "1"}), "runs/a")
    file = Path("runs/a/environment.json")
    environment = json.loads(file.read_text())
    del environment["used_code"]["inputs"]["read"], environment["used_code"]["object_values"]
    environment["used_code"]["inputs"]["environment"]["os.environ['WANDB_RUN_ID']"] = "0123456789ab"
    file.write_text(json.dumps(environment))
    [warning] = of_guesses(run(start(source, {"scale.txt": "2"}, rounds=2), "runs/a", resume=True).warnings)
    assert warning.startswith("scale.txt:")


def test_a_record_of_version_0_7_with_the_id_of_a_tracked_run_suits_another_job(start, monkeypatch):
    source = f"TAG = os.environ['WANDB_RUN_ID'] + '/' + os.environ['SLURM_JOB_ID']\n{RULE}TAG"
    monkeypatch.setenv("WANDB_RUN_ID", "k3x9a1bc")
    monkeypatch.setenv("SLURM_JOB_ID", "7101")
    with patch("fedgen.custom.analysis.job_environment.TRACKED_RUN", "UNKNOWN"):
        before = replace(stored(identity(start(source))), object_values=None)
    monkeypatch.setenv("SLURM_JOB_ID", "7102")
    assert before.changes_to(CurrentCode().identity(start(source), Path("runs", "a"), like=before)) == CodeChanges()


@pytest.fixture
def study(start, monkeypatch):
    """study(source, files) returns the ids of the runs of a script's study, and the study."""
    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.Study.write", lambda self: None)

    def study(source, files=(), seeds=1, **options):
        done = sweep(start(source, files), out="study", seeds=seeds, **options)
        return [json.loads((each.folder / "environment.json").read_text())["run_id"] for each in done.runs], done

    return study


@pytest.mark.release
def test_a_study_repeats_runs_for_an_input_and_warns_of_a_guess(study):
    first, _ = study(SCALED, {"scale.txt": "1", "size.txt": "1"})
    kept, done = study(SCALED, {"size.txt": "22"}, seeds=2, rerun_changed=True)
    [warning] = done.index.warnings
    assert kept[:1] == first
    assert not missing(warning, "size.txt", "--out")
    assert "size.txt" in str(done)  # as its table averages runs with both versions
    study(SCALED, seeds=2, accept_code=True)
    assert not study(SCALED, seeds=2)[1].index.warnings
    repeated, done = study(SCALED, {"scale.txt": "2", "size.txt": "333"}, seeds=2, rerun_changed=True)
    assert set(repeated).isdisjoint(kept)
    assert not done.index.warnings


WITH_FOLDER = {
    "variable": f"out = FOLDER\n{RULE}updates.mean(0) * bool(out)",
    "lambda": "out = FOLDER\nrule = lambda updates: updates.mean(0) * bool(out)",
    "partial": "rule = functools.partial(lambda updates, out: updates.mean(0), out=Path(FOLDER))",
    "option": "args = argparse.Namespace(out=FOLDER)\nrule = lambda updates: updates.mean(0) * bool(args.out)",
    "attribute": (
        "class Server:\n    def __init__(self):\n        self.out, self.scale = FOLDER, 1\n"
        "    def rule(self, updates):\n        return updates.mean(0) * self.scale\nrule = Server().rule"
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("case", WITH_FOLDER)
def test_a_timestamped_folder_is_named_and_can_be_accepted(start, study, case):
    first, second = (WITH_FOLDER[case].replace("FOLDER", f"'exp_{time}'") for time in (1200, 1300))
    whole = run(start(first, rounds=2), "runs/whole")
    run(start(first), "runs/a")
    with pytest.raises(SettingError, match=r"\bout: .*accept_code=True"):
        run(start(second, rounds=2), "runs/a", resume=True)
    assert resume("runs/a", experiment=start(second, rounds=2), accept_code=True).sha256 == whole.sha256
    assert run(start(second, rounds=2), "runs/a", resume=True).sha256 == whole.sha256
    run(start(second, rounds=3), "runs/a", resume=True)
    for other in (first, second.replace("1300", "1400"), second.replace("mean(0)", "sum(0)")):
        with pytest.raises(SettingError, match="accept_code=True"):
            run(start(other, rounds=4), "runs/a", resume=True)
    ids, _ = study(first)
    with pytest.raises(SettingError, match=r"\bout: .*accept_code=True"):
        study(second)
    assert study(second, accept_code=True)[0] == ids
    assert study(second, seeds=2)[0][:1] == ids


def test_no_credential_is_among_the_values_of_an_object(start, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "first-value")
    source = "rule = functools.partial(lambda updates, **own: 1, copy=os.environ['HF_TOKEN'], api_key='a', scale=2)"
    [values] = identity(start(source)).object_values.values()
    assert values.keys() == {"scale"}
