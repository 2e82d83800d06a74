"""One file operation fails, each in turn: the call gives the right result, or an error after which it does.

A seeded sample of the operations is tried, beginning with one for each place in the code. OPERATIONS=all tries every
one, and a number that many of each case.
"""

import errno
import json
import os
import random
import shutil
import signal
import sys
from contextlib import suppress
from functools import partial

import pytest
from failing_files import Faults
from studies import play_here

import fedgen
from fedgen.files.shared.outages import Unavailable
from fedgen.server.cli import main
from fedgen.server.compare.reading import read_runs
from fedgen.server.store.logs import read_rounds

SAMPLE = os.environ.get("OPERATIONS", "15")
ROUNDS, STOPPED_AFTER = 4, 2

ERRORS = {"once": (errno.EIO, False), "outage": (errno.ESTALE, True), "refusal": (errno.EACCES, True)}

RULE = """
from pathlib import Path

def rule(updates):
    return updates.mean(0) * float((Path(__file__).parent / "scale.txt").read_text())
"""


class Stop(fedgen.Observer):
    def round(self, record):
        if record.round == STOPPED_AFTER - 1:
            signal.raise_signal(signal.SIGTERM)


class Rounds(fedgen.Observer):
    def __init__(self):
        self.seen = []

    def round(self, record):
        self.seen.append(record.round)


def experiment_in(home, **tables):
    """Its clients and partition follow from the files, which are therefore read here too."""
    return fedgen.Experiment(
        data={"dataset": {"name": "table", "path": str(home / "clients")}},
        model={"name": "logistic", "metrics": ["accuracy"]},
        federation={"rounds": ROUNDS, "evaluate_every": 1},
        runtime={"backend": "serial", "checkpoint_every": 2},
        tracking={"report": False},
        **tables,
    )


def contents_of(folder):
    result = json.loads((folder / "result.json").read_text())
    return result["state"], result["sha256"], result["client_sha256"], [each.round for each in read_rounds(folder)]


class NewRun:
    """Its client state is in files."""

    def __init__(self, home):
        self.folder = home / "run"
        self.experiment = partial(experiment_in, home, training={"method": "scaffold", "steps": 1})
        self.rounds = Rounds()

    def call(self):
        fedgen.run(self.experiment(), self.folder, resume=True, observers=[self.rounds], progress=False)

    def outcome(self):
        return contents_of(self.folder)


class Resume(NewRun):
    def __init__(self, home):
        super().__init__(home)
        with suppress(fedgen.RunStopped):
            fedgen.run(self.experiment(), self.folder, observers=[Stop()], progress=False)

    def outcome(self):
        first_round = min(self.rounds.seen, default=STOPPED_AFTER)
        self.rounds.seen.clear()
        return contents_of(self.folder), first_round >= STOPPED_AFTER


class RestartedSweep:
    """One run has finished, one was killed, and one has not begun. Nothing has changed, so none is repeated."""

    def __init__(self, home):
        self.folder = home / "study"
        self.experiment = partial(experiment_in, home, training={"steps": 1}, aggregation={"rule": "scaled_mean:rule"})
        self.call(seeds=2)
        self.begun = sorted(self.folder.glob("runs/*"))
        (self.begun[1] / "result.json").unlink()
        max(self.begun[1].glob("checkpoints/*")).unlink()

    def call(self, seeds=3):
        study = fedgen.sweep(self.experiment(), out=self.folder, seeds=seeds, rerun_changed=True, progress=False)
        if [run.state for run in study.planned] != ["completed"] * seeds:
            raise fedgen.FedgenError("the study reports a run that has not completed")

    def outcome(self):
        ids = [json.loads((run / "environment.json").read_text())["run_id"] for run in self.begun]
        has_started_again = any("starts again" in (run / "events.jsonl").read_text() for run in self.begun)
        runs = {run.name: contents_of(run) for run in self.folder.glob("runs/*")}
        return runs, ids, has_started_again, (self.folder / "superseded").exists()


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = tmp_path / "project"
    (home / "clients").mkdir(parents=True)
    draw = random.Random(0)
    for client in ("north", "south"):
        rows = [(round(draw.gauss(0, 1), 3), round(draw.gauss(0, 1), 3)) for _ in range(20)]
        lines = ["a,b,state", *(f"{a},{b},{'worn' if a > b else 'sound'}" for a, b in rows)]
        (home / "clients" / f"{client}.csv").write_text("\n".join(lines))
    (home / "scaled_mean.py").write_text(RULE)
    (home / "scale.txt").write_text("0.5")
    play_here(monkeypatch)
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)
    monkeypatch.setattr("fedgen.server.store.per_client.client_store.PACKED_BYTES", 0)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(home)
    yield home
    sys.modules.pop("scaled_mean", None)


@pytest.mark.ci
@pytest.mark.release(unless=["NewRun-once"])
@pytest.mark.usefixtures("tolerating_bugs")
@pytest.mark.parametrize("kind", ERRORS)
@pytest.mark.parametrize("scenario", [NewRun, Resume, RestartedSweep])
def test_a_failed_operation_changes_no_result(home, scenario, kind):
    case = scenario(home)
    saved = home.with_name("saved")
    case.folder.mkdir(exist_ok=True)
    shutil.copytree(case.folder, saved)
    with Faults(home).active() as undisturbed:
        case.call()
    expected = case.outcome()

    count = len(undisturbed.operations)
    shuffled = random.Random(kind).sample(range(count), count)
    one_per_caller = {undisturbed.callers[number]: number for number in shuffled}
    numbers = [*dict.fromkeys([*one_per_caller.values(), *shuffled])][: count if SAMPLE == "all" else int(SAMPLE)]
    wrong = {}
    for number in numbers:
        shutil.rmtree(case.folder)
        shutil.copytree(saved, case.folder)
        faults = Faults(home, number, *ERRORS[kind])
        try:
            with faults.active():
                case.call()
        except (fedgen.FedgenError, OSError) as error:
            if "damaged" in str(error):
                wrong[number, faults.failed] = str(error)
            case.call()
        if (outcome := case.outcome()) != expected:
            wrong[number, faults.failed] = outcome
    print(f"{len(numbers)} of {count} operations, which have {len(one_per_caller)} callers")
    assert not wrong


@pytest.mark.ci
@pytest.mark.release(unless=["stat"])
@pytest.mark.parametrize("operation", ["stat", "open"])
def test_an_input_that_may_not_be_read_for_a_while_repeats_no_run(home, operation):
    case = RestartedSweep(home)
    refusing = failing_always(home, operation, home / "scale.txt")
    with refusing, pytest.raises(fedgen.FedgenError, match=r"scale\.txt.* cannot be read now"):
        case.call()
    case.call()
    assert not (case.folder / "superseded").exists()


@pytest.mark.parametrize("kind", ERRORS)
def test_a_failed_operation_changes_no_default(home, kind):
    with Faults(home).active() as undisturbed:
        expected = experiment_in(home).identity
    assert undisturbed.operations
    for number in range(len(undisturbed.operations)):
        with suppress(fedgen.FedgenError, OSError), Faults(home, number, *ERRORS[kind]).active() as faults:
            assert experiment_in(home).identity == expected, faults.failed


def failing_always(home, operation, path, error=errno.EACCES):
    faults = Faults(home, 0, error, lasts=True)
    faults.operations.append((operation, str(path)))
    return faults.active()


@pytest.mark.parametrize("error", [errno.EACCES, errno.EIO])
def test_a_file_that_cannot_be_read_is_a_setting_error_as_in_earlier_versions(home, error):
    options = {"out": home / "study", "seeds": 1, "progress": False}
    run = fedgen.sweep(experiment_in(home), **options).runs[0].folder
    result = fedgen.Result.open(run)
    calls = [
        partial(fedgen.run, experiment_in(home), run, resume=True),
        partial(fedgen.resume, run),
        partial(fedgen.Result.open, run),
        partial(fedgen.predict, run, home / "clients" / "north.csv"),
        partial(fedgen.export, run, home / "exported"),
        partial(fedgen.sweep, experiment_in(home), **options),
        lambda: fedgen.Study.open(home / "study").table(),
        result.model,
    ]
    with failing_always(home, "open", run / "environment.json", error):
        for call in calls:
            with pytest.raises(fedgen.SettingError, match=r"environment\.json cannot be read now"):
                call()
        assert main(["compare", str(run)]) == 2


@pytest.mark.parametrize("hidden", ["runs", "runs/a"])
def test_a_comparison_leaves_out_no_run_in_an_outage(home, hidden):
    for name in "ab":
        fedgen.run(experiment_in(home), home / "runs" / name, progress=False)
    with failing_always(home, "scandir", home / hidden, errno.EIO), pytest.raises(Unavailable):
        read_runs([home / "runs"])


@pytest.mark.release
def test_one_failed_read_does_not_end_a_resume(home):
    case = Resume(home)
    saved = shutil.copytree(case.folder, home.with_name("saved"))
    with Faults(home).active() as undisturbed:
        case.call()
    reads = ("stat", "listdir", "scandir", "read", "readlines", "safe_open")
    numbers = {caller[:2]: number for number, caller in enumerate(undisturbed.callers) if caller[0] in reads}
    ended = {}
    for caller, number in numbers.items():
        shutil.rmtree(case.folder)
        shutil.copytree(saved, case.folder)
        try:
            with Faults(home, number, errno.EIO).active():
                case.call()
        except (fedgen.FedgenError, OSError) as error:
            ended[caller] = str(error)
    assert not ended
