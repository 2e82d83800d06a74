"""What a run needs to go on: its folder's files, its plan, the user's own source, and room to write."""

import errno
import json
import os
import resource
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import forked
import numpy as np
import pytest
from killed import Acting

from fedgen import registry, resume, run
from fedgen.errors import SettingError
from fedgen.files.atomic import Unwritable
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.run.result import RunFailed, RunStopped
from fedgen.server.store.logs import read_lines
from fedgen.settings.experiment import Experiment

PARTS = ["resolved.toml", "environment.json", "network.json", "metrics.jsonl", "events.jsonl"]


def stop() -> None:
    signal.raise_signal(signal.SIGINT)


def stopped_run(experiment: Experiment, folder: Path) -> None:
    with pytest.raises(RunStopped) as ended:
        run(experiment, folder, observers=[Acting(stop)])
    assert ended.value.result.rounds == 2


@pytest.fixture
def stopped(tiny: Callable[..., Experiment], tmp_path: Path) -> Path:
    """A gossip that was stopped after two of its four rounds."""
    experiment = tiny(federation={"mode": "gossip", "rounds": 4}, gossip={"topology": "ring"})
    stopped_run(experiment, tmp_path / "run")
    return tmp_path / "run"


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("damage", ["gone", "empty", "cut", "not text", "other"])
def test_a_file_that_resume_needs_is_named_with_the_fix(
    part: str, damage: str, stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = stopped / part
    whole = path.read_bytes()
    damaged = {"empty": b"", "cut": whole[: len(whole) // 2], "not text": b"\xff\xfe\n" + whole, "other": b"[1]\n" * 99}
    if damage == "gone":
        path.unlink()
    else:
        path.write_bytes(damaged[damage])
    before = {each.name: each.read_bytes() for each in stopped.iterdir() if each.is_file() and each.name != ".lock"}
    assert main(["resume", str(stopped)]) == 2
    output = capsys.readouterr()
    assert str(path) in output.err or (part == "resolved.toml" and damage == "gone" and str(stopped) in output.err)
    assert "Traceback" not in output.err + output.out
    assert "fedgen run" in output.err or part == "resolved.toml"
    after = {each.name: each.read_bytes() for each in stopped.iterdir() if each.is_file() and each.name != ".lock"}
    assert after == before, "nothing was lost by asking"
    path.write_bytes(whole)
    assert resume(stopped).state == "completed"


@pytest.mark.ci
@pytest.mark.parametrize("key", ["identity", "data", "search_path", "code"])
def test_a_missing_key_of_the_environment_file_is_named(key: str, stopped: Path) -> None:
    path = stopped / "environment.json"
    environment = json.loads(path.read_text())
    del environment[key]
    path.write_text(json.dumps(environment))
    with pytest.raises(SettingError, match=rf"environment.json is damaged \(no {key}"):
        resume(stopped)


@pytest.mark.ci
@pytest.mark.parametrize("damage", [None, b"{", b"[]"])
def test_a_missing_or_damaged_partition_file_is_rewritten(damage: bytes | None, stopped: Path) -> None:
    """It follows from experiment and data, whose hashes are compared: no reason not to go on."""
    path = stopped / "partition.json"
    whole = path.read_bytes()
    path.unlink() if damage is None else path.write_bytes(damage)
    assert resume(stopped).state == "completed"
    assert path.read_bytes() == whole
    [event] = [event for event in read_lines(stopped / "events.jsonl") if event["event"] == "rewritten"]
    assert "partition.json is" in event["reason"]


@pytest.mark.ci
@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_a_run_is_not_made_shorter(rounds: int, stopped: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["resume", str(stopped), "--rounds", str(rounds)]) == 2
    assert f"--rounds {rounds}: this run is planned for 4 rounds" in capsys.readouterr().err
    with pytest.raises(SettingError, match="is planned for 4 rounds"):
        resume(stopped, overrides={"federation.rounds": rounds})
    assert resume(stopped, rounds=5).rounds == 5


@pytest.mark.ci
@pytest.mark.parametrize("room", [0, 40, 1000])
def test_a_disk_that_fills_up_during_the_rounds(
    room: int, tiny: Any, tmp_path: Path, full_disk: Callable[[int], None]
) -> None:
    """A log or a checkpoint does not fit; the run says so, and afterwards goes on to the same bits."""
    experiment = tiny(federation={"rounds": 6}, runtime={"backend": "serial", "checkpoint_every": 2})
    whole = run(experiment, tmp_path / "whole")
    folder = tmp_path / "run"
    soft = resource.getrlimit(resource.RLIMIT_FSIZE)
    filled = Acting(lambda: full_disk((folder / "metrics.jsonl").stat().st_size + room))
    with pytest.raises(RunFailed) as failure:
        run(experiment, folder, observers=[filled])
    resource.setrlimit(resource.RLIMIT_FSIZE, soft)
    message = failure.value.result.message
    assert str(folder) in message
    assert "cannot be written" in message
    assert f"`fedgen resume {folder}` continues" in message
    assert failure.value.result.exit_code == 1
    assert list(folder.rglob("*.tmp")) == []
    ended = resume(folder)
    assert (ended.state, ended.sha256) == ("completed", whole.sha256)
    assert [line["round"] for line in read_lines(folder / "metrics.jsonl")] == list(range(6))


FULL = errno.ENOSPC
ENDINGS = [
    *(("result.json", reason) for reason in (FULL, errno.EDQUOT, errno.EROFS, errno.EACCES)),
    *((name, FULL) for name in ("round-000002.safetensors", "model.safetensors", "report.html", "loss.svg")),
]


@pytest.mark.ci
@pytest.mark.release(unless=["model.safetensors-28"])
@pytest.mark.parametrize(("name", "reason"), ENDINGS)
def test_a_last_file_that_cannot_be_written_fails_the_run(
    name: str, reason: int, tiny: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:  # fmt: skip
    def refusing(move: Callable[..., Any]) -> Callable[..., Any]:
        def moved(source: Any, target: Any) -> Any:
            if Path(target).name == name:
                raise OSError(reason, os.strerror(reason), str(target))
            return move(source, target)

        return moved

    path = tmp_path / "experiment.toml"
    path.write_text(dump(tiny(tracking={"report": name in ("report.html", "loss.svg")})))
    with monkeypatch.context() as patched:
        patched.setattr("fedgen.custom.tracebacks.is_user_code", lambda file: False)  # `moved` is the system
        patched.setattr(os, "replace", refusing(os.replace))
        patched.setattr(Path, "replace", refusing(Path.replace))
        assert main(["run", str(path), "--out", str(tmp_path / "run"), "--json"]) == 1
    output = capsys.readouterr()
    last = json.loads(output.out.splitlines()[-1])
    assert (last["state"], last["rounds"]) == ("failed", 2)
    assert str(tmp_path / "run") in last["message"]
    assert os.strerror(reason) in last["message"]
    assert "Traceback" not in output.err
    assert "a bug" not in output.err
    if name != "result.json":
        assert json.loads((tmp_path / "run" / "result.json").read_text())["state"] == "failed"
    assert resume(tmp_path / "run", overrides={"tracking.report": False}).state == "completed"


@pytest.mark.ci
@pytest.mark.parametrize("name", ["environment.json", "partition.json", "resolved.toml", "experiment.toml"])
def test_a_run_that_cannot_even_begin_leaves_the_folder_free(
    name: str, tiny: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    move = os.replace

    def refusing(source: Any, target: Any) -> None:
        if Path(target).name == name:
            raise OSError(errno.ENOSPC, "No space left on device")
        move(source, target)

    with monkeypatch.context() as patched:
        patched.setattr(os, "replace", refusing)
        with pytest.raises(Unwritable, match=rf"run/{name} cannot be written: No space left"):
            run(tiny(), tmp_path / "run")
    assert run(tiny(), tmp_path / "run").state == "completed"


NET = """
import torch
from own_parts.layers import widths

class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, widths()[0]), torch.nn.Linear(widths()[0], 10))
"""


@pytest.fixture
def own_net(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user_module: Callable[[str, str], Path]) -> Path:
    """A module of the user's own that imports another, out of a package, which imports a third."""
    (tmp_path / "own_parts").mkdir()
    (tmp_path / "own_parts" / "__init__.py").write_text("")
    (tmp_path / "own_parts" / "layers.py").write_text("def widths():\n    from . import sizes\n    return sizes.ALL\n")
    (tmp_path / "own_parts" / "sizes.py").write_text("ALL = (16,)\n")
    for name in ("own_parts.sizes", "own_parts.layers", "own_parts"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    return user_module("own_net", NET)


def test_changed_custom_code_is_refused_without_accept_code(
    own_net: Path, tiny: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    experiment = tiny(model={"name": "own_net:Net"}, federation={"rounds": 4})
    stopped_run(experiment, tmp_path / "run")
    code = json.loads((tmp_path / "run" / "environment.json").read_text())["code"]
    assert set(code) == {"own_net", "own_parts", "own_parts.layers", "own_parts.sizes"}
    third = tmp_path / "own_parts" / "sizes.py"
    third.write_text("ALL = (16,)\nprint('the same, but who knows')\n")
    command = ["resume", str(tmp_path / "run")]
    assert main(command) == 2
    message = capsys.readouterr().err
    assert f"{third}: changed since this run began" in message
    assert "--accept-code" in message
    assert main([*command, "--accept-code"]) == 0
    [event] = [each for each in read_lines(tmp_path / "run" / "events.jsonl") if each["event"] == "code_changed"]
    assert event["files"] == [str(third)]
    assert main(command) == 0, "the new hash is what the run has now"


@pytest.mark.ci
def test_source_that_is_gone_is_named(own_net: Path, tiny: Any, tmp_path: Path) -> None:
    stopped_run(tiny(model={"name": "own_net:Net"}, federation={"rounds": 4}), tmp_path / "run")
    own_net.rename(tmp_path / "elsewhere.py")
    with pytest.raises(SettingError, match=r"own_net.py: changed since this run began"):
        resume(tmp_path / "run")


def test_installed_modules_do_not_count_as_custom_code(tiny: Any) -> None:
    from fedgen.custom.origin import is_user_code
    from fedgen.server.run.resuming.code_changes import CurrentCode

    experiment = tiny(model={"name": "logistic", "metrics": ["torch.nn.functional:mse_loss"]})
    assert CurrentCode().identity(experiment, Path("run")).files == {}
    for installed in (pytest.__file__, json.__file__, registry.__file__, main.__code__.co_filename, "<string>"):
        assert not is_user_code(installed)
    assert is_user_code(__file__)


@pytest.mark.release
def test_standard_output_on_a_full_disk_does_not_fail_the_run(tiny: Any, tmp_path: Path) -> None:
    path = tmp_path / "experiment.toml"
    path.write_text(dump(tiny()))
    command = f"sys.exit(fedgen.server.cli.main(['run', {path.name!r}, '--out', 'run']))"
    done = forked.python(f"os.dup2(os.open('/dev/full', os.O_WRONLY), 1); {command}", tmp_path)
    assert done.returncode == 0, "who watches a run does not end it"
    assert "No space left on device" in done.stderr
    assert json.loads((tmp_path / "run" / "result.json").read_text())["state"] == "completed"
    dropped = [event for event in read_lines(tmp_path / "run" / "events.jsonl") if event["event"] == "observer_dropped"]
    assert [event["observer"] for event in dropped] == ["fedgen.server.screen.run_view:PlainView"]
    assert "Traceback" not in done.stderr
    assert "a bug" not in done.stderr


@pytest.mark.ci
def test_a_missing_module_is_not_reported_as_a_damaged_run(
    tiny: Callable[..., Experiment], tmp_path: Path, user_module: Callable[[str, str], Path]
) -> None:
    file = user_module("my_rule", "def middle(updates, f):\n    return updates.median(0).values\n")
    run(tiny(aggregation={"rule": "my_rule:middle"}), tmp_path / "run")
    file.unlink()
    del sys.modules["my_rule"]
    with pytest.raises(SettingError, match="'my_rule:middle' cannot be imported") as caught:
        resume(tmp_path / "run", rounds=3)
    assert "damaged" not in str(caught.value)


@pytest.mark.ci
def test_a_data_directory_that_has_moved_is_found_by_the_variable(tiny, run_in, tmp_path, monkeypatch):
    (tmp_path / "old").mkdir()
    np.savez(tmp_path / "old/own.npz", x_train=np.random.default_rng(0).random((60, 8, 8)), y_train=np.arange(60) % 2)
    data = {"dataset": {"name": "images", "path": "own.npz"}}
    folder = run_in(tiny(data=data, runtime={"data_dir": str(tmp_path / "old")})).folder
    monkeypatch.setenv("FEDGEN_DATA_DIR", str((tmp_path / "old").rename(tmp_path / "new")))
    assert resume(folder, rounds=3).state == "completed"
