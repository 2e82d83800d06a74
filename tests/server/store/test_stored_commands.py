"""Every command on every kind of run that a released state has stored: it works, or says why it does not apply."""

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import sites
from site_runs import Joining, joined  # noqa: F401
from stored_runs import RUNS, STORED, copied

from fedgen import Study, resume
from fedgen.plugins.sites.server.sites_file import begin_study
from fedgen.plugins.tables.audit import releases
from fedgen.server.cli import main
from fedgen.server.store.stored_run import StoredRun

pytestmark = pytest.mark.usefixtures("brief_features")

KINDS = sorted(str(path.parent.relative_to(STORED)) for path in STORED.glob("*/kinds/*/resolved.toml"))
"""Written by tests/helpers/stored_kinds.py."""

WITH_STUDY, WITH_SITES = (
    sorted(path.parts[-3] for path in STORED.glob(f"*/kinds/{kind}")) for kind in ("study", "sites")
)
"""The commits that could write these kinds."""

GENERATORS = ("fedsyn", "servergen", "marginals")

NEW_SAMPLES = {"table": "patients.csv", "visits": "visits.csv", "pictures": "pictures"}
"""Of the runs in `RUNS` that read no arrays."""

NO_AUDIT = ("needs at least 40 samples", "these stay at the sites")

Command = Callable[..., tuple[int, str]]


@pytest.fixture
def command(capsys: pytest.CaptureFixture[str]) -> Command:
    """(words) -> (exit code, error message)"""
    return lambda *words: (main([*map(str, words)]), capsys.readouterr().err)


def copy_of(name: str, to: Path) -> Path:
    if name in RUNS:
        return copied(name, to)
    commit, _, kind = name.split("/")
    for folder in ("data", "hospitals", kind):
        if (source := STORED / commit / "kinds" / folder).exists():
            shutil.copytree(source, to / folder)
    for path in to.rglob("*"):
        if path.suffix in (".toml", ".json"):
            path.write_text(path.read_text().replace("/stored", str(to)))
    return to / kind


def hospitals(home: Path) -> sites.MemoryTransport:
    """Of which the first has its stored folder."""
    return sites.MemoryTransport({name: sites.site(home, name, data="../data/patients.csv") for name in sites.NAMES})


def new_samples(name: str, folder: Path) -> Path:
    data = folder.parent / "data"
    if (name in KINDS and (data / "patients.csv").exists()) or folder.name in NEW_SAMPLES:
        return data / NEW_SAMPLES.get(folder.name, "patients.csv")
    np.save(data / "new.npy", np.ones((3, 2 if name in KINDS or folder.name == "lists" else 4), np.float32))
    return data / "new.npy"


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "c6ccffd/lists",
        "0495259b/kinds/compressed",
        "2d959475/kinds/backdoor",
        "305ab44/kinds/local",
        "33051e5c/kinds/fedsyn",
        "33051e5c/kinds/ggeur",
        "33051e5c/kinds/marginals",
        "33051e5c/kinds/participants",
        "33051e5c/kinds/servergen",
        "424ba8fc/kinds/compressed",
        "5be30d8e/kinds/marginals",
        "5be30d8e/kinds/ticks",
        "687753d/kinds/spsa",
        "746f9cfd/kinds/foolsgold",
        "746f9cfd/kinds/spsa",
        "8b1c6849/kinds/star",
        "9d0a4eee/kinds/scaffold",
        "9d0a4eee/kinds/sites",
        "9d0a4eee/kinds/spsa",
        "a9566409/kinds/gossip",
        "ab23f343/kinds/buffered",
        "d026631/kinds/ggeur",
        "d395e009/kinds/attacked",
        "f1afe084/kinds/attacked",
        "f1afe084/kinds/backdoor",
        "f1afe084/kinds/buffered",
        "f1afe084/kinds/compressed",
        "f1afe084/kinds/fedsyn",
        "f1afe084/kinds/foolsgold",
        "f1afe084/kinds/ggeur",
        "f1afe084/kinds/gossip",
        "f1afe084/kinds/local",
        "f1afe084/kinds/marginals",
        "f1afe084/kinds/participants",
        "f1afe084/kinds/personal",
        "f1afe084/kinds/question",
        "f1afe084/kinds/samples",
        "f1afe084/kinds/scaffold",
        "f1afe084/kinds/secure",
        "f1afe084/kinds/servergen",
        "f1afe084/kinds/sites",
        "f1afe084/kinds/spsa",
        "f1afe084/kinds/star",
        "f1afe084/kinds/ticks",
        "f345fdcb/kinds/personal",
        "f345fdcb/kinds/question",
        "f345fdcb/kinds/samples",
        "f345fdcb/kinds/secure",
        "f78842ce/kinds/compressed",
    ]
)
@pytest.mark.parametrize("name", [*RUNS, *KINDS])
def test_every_command_opens_a_stored_run(
    name: str, command: Command, joined: Joining, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(releases, "NUMBERS", 10_000)  # of noise: these models are so small that each step gives few
    folder = copy_of(name, tmp_path)
    if folder.name == "sites":
        joined(hospitals(tmp_path / "hospitals"))
    method = StoredRun(folder).setting("training", "method")
    method = method["name"] if isinstance(method, dict) else method
    trains, generates = method != "question", method in GENERATORS
    commands: dict[str, tuple[list[object], bool]] = {
        "report": ([], True),
        "compare": ([], True),
        "audit": ([], trains),
        "export": (["--out", tmp_path / "exported"], trains),
        "predict": ([new_samples(name, folder), "--out", tmp_path / "predicted.csv"], trains and not generates),
        "sample": (["--n", 5, "--out", tmp_path / "samples.npz"], generates),
        "replay": ([], method == "spsa"),
        "resume": ([], True),
    }
    for word, (arguments, applies) in commands.items():
        code, error = command(word, folder, *arguments)
        assert code == (0 if applies and not any(reason in error for reason in NO_AUDIT) else 2), (word, error)
    assert command("runs", tmp_path)[0] == 0


@pytest.mark.ci
@pytest.mark.release(
    unless=[
        "0495259b/kinds/backdoor",
        "2d959475/kinds/buffered",
        "2d959475/kinds/compressed",
        "2d959475/kinds/foolsgold",
        "2d959475/kinds/spsa",
        "305ab44/kinds/fedsyn",
        "305ab44/kinds/gossip",
        "305ab44/kinds/personal",
        "33051e5c/kinds/scaffold",
        "424ba8fc/kinds/scaffold",
        "5be30d8e/kinds/star",
        "687753d/kinds/star",
        "746f9cfd/kinds/ticks",
        "8b1c6849/kinds/samples",
        "9d0a4eee/kinds/attacked",
        "9d0a4eee/kinds/backdoor",
        "9d0a4eee/kinds/buffered",
        "9d0a4eee/kinds/compressed",
        "9d0a4eee/kinds/fedsyn",
        "9d0a4eee/kinds/foolsgold",
        "9d0a4eee/kinds/ggeur",
        "9d0a4eee/kinds/gossip",
        "9d0a4eee/kinds/local",
        "9d0a4eee/kinds/participants",
        "9d0a4eee/kinds/personal",
        "9d0a4eee/kinds/samples",
        "9d0a4eee/kinds/scaffold",
        "9d0a4eee/kinds/secure",
        "9d0a4eee/kinds/servergen",
        "9d0a4eee/kinds/spsa",
        "9d0a4eee/kinds/star",
        "9d0a4eee/kinds/ticks",
        "a9566409/kinds/ggeur",
        "a9566409/kinds/local",
        "a9566409/kinds/participants",
        "ab23f343/kinds/secure",
        "ab23f343/kinds/servergen",
        "c6ccffd/kinds/scaffold",
        "d026631/kinds/star",
        "d395e009/kinds/attacked",
        "f1afe084/kinds/attacked",
        "f1afe084/kinds/backdoor",
        "f1afe084/kinds/buffered",
        "f1afe084/kinds/compressed",
        "f1afe084/kinds/fedsyn",
        "f1afe084/kinds/foolsgold",
        "f1afe084/kinds/ggeur",
        "f1afe084/kinds/gossip",
        "f1afe084/kinds/local",
        "f1afe084/kinds/participants",
        "f1afe084/kinds/personal",
        "f1afe084/kinds/samples",
        "f1afe084/kinds/scaffold",
        "f1afe084/kinds/secure",
        "f1afe084/kinds/servergen",
        "f1afe084/kinds/spsa",
        "f1afe084/kinds/star",
        "f1afe084/kinds/ticks",
        "f345fdcb/kinds/star",
        "f78842ce/kinds/foolsgold",
    ]
)
@pytest.mark.parametrize(
    "name", [name for name in KINDS if name.split("/")[-1] not in ("marginals", "question", "sites")]
)
def test_a_stored_run_of_every_kind_resumes(name: str, tmp_path: Path) -> None:
    """Those with an epsilon have spent it, and need a larger budget; test_site_states.py has runs of sites."""
    folder = copy_of(name, tmp_path)
    stored = StoredRun(folder)
    rounds = len([record for record in stored.records if record.round >= 0]) + 1
    budget = {"privacy.epsilon_budget": 99.0} if stored.setting("privacy", "epsilon") else {}
    assert resume(folder, rounds=rounds, overrides=budget).rounds == rounds


@pytest.mark.ci
@pytest.mark.release(only=["0495259b", "a9566409", "d395e009", "f78842ce"])
@pytest.mark.parametrize("commit", WITH_STUDY)
def test_every_command_opens_a_stored_study(commit: str, command: Command, tmp_path: Path) -> None:
    folder = copy_of(f"{commit}/kinds/study", tmp_path)
    assert [run.state for run in Study.open(folder).runs] == ["completed"] * 2
    for word in ("compare", "runs"):
        assert command(word, folder)[0] == 0, word
    for word in ("report", "resume"):
        status, errors = command(word, Study.open(folder).runs[0].folder)
        assert status == 0, word
        # Its rounds are too few to learn, and its table has no test set.
        assert all("majority class" in line or "held out at random" in line for line in errors.splitlines())


@pytest.mark.ci
@pytest.mark.release(only=["0495259b", "2d959475", "305ab44", "687753d", "8b1c6849", "d395e009", "f78842ce"])
@pytest.mark.parametrize("commit", WITH_SITES)
def test_every_command_opens_the_stored_folder_of_a_site(commit: str, command: Command, tmp_path: Path) -> None:
    home = copy_of(f"{commit}/kinds/sites", tmp_path).parent / "hospitals"
    site = hospitals(home).sites["basel"]
    begin_study(tmp_path / "server", [])
    shutil.copy(tmp_path / "server" / "ca.crt", home)
    offer = site.states.newest_offer()
    assert offer is not None
    for word, *arguments in (["check"], ["accept", offer.digest], ["model", "--out", tmp_path / "model"], ["reset"]):
        assert command("site", word, site.file.path, *arguments) == (0, ""), word
    assert command("predict", tmp_path / "model", tmp_path / "data" / "patients.csv")[0] == 0
