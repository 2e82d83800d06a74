"""Starting costs little: the command line answers at once, and what is heavy loads only where it is used."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

HEAVY = ("torch", "ray", "pydantic", "flwr", "sklearn", "matplotlib")


UNUSED = ("torch._inductor", "torch._dynamo", "scipy", "networkx", "matplotlib", "ray", "flwr")


def cpu_seconds(*command: str) -> float:
    """User and system time of one child, which must succeed."""
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    assert child.returncode == 0
    return usage.ru_utime + usage.ru_stime


@pytest.mark.ci
def test_help_costs_less_than_three_tenths_of_a_cpu_second() -> None:
    fedgen = Path(sys.executable).with_name("fedgen")
    assert min(cpu_seconds(str(fedgen), "--help") for _ in range(5)) < 0.3


@pytest.mark.ci
@pytest.mark.parametrize("module", ["fedgen", "fedgen.server.cli"])
def test_importing_loads_no_heavy_library(module: str) -> None:
    program = f"import json, sys, {module}; print(json.dumps([name for name in {HEAVY} if name in sys.modules]))"
    out = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    assert json.loads(out) == []


@pytest.mark.ci
@pytest.mark.parametrize("purpose", ["", "--for=table"])
def test_init_imports_no_heavy_library(purpose: str, tmp_path: Path) -> None:
    command = ["init", f"{tmp_path}/x.toml", *([purpose] if purpose else [])]
    program = (
        f"import json, sys; from fedgen.server.cli import main; main({command}); "
        f"print(json.dumps([name for name in {HEAVY} if name in sys.modules]))"
    )
    out = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    assert json.loads(out.splitlines()[-1]) == []


TINY_RUN = f"""
import sys
from fedgen import Experiment, run

run(Experiment(data=dict(clients=4), federation=dict(rounds=1), tracking=dict(report=False)), sys.argv[1])
print(sum(name.startswith("fedgen.") for name in sys.modules))
print([name for name in {UNUSED} if name in sys.modules])
"""


@pytest.mark.ci
def test_a_run_loads_only_what_it_needs(tmp_path: Path) -> None:
    """Torch's compiler takes 2 to 3 seconds, the others one or two."""
    command = [sys.executable, "-c", TINY_RUN, str(tmp_path / "run")]
    out = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    modules, unused = out.splitlines()[-2:]
    assert unused == "[]"
    assert int(modules) <= 770


@pytest.mark.ci
def test_a_command_waits_for_threads_and_exit_handlers(tmp_path: Path) -> None:
    """Exit handlers, such as those of trackers, and threads are waited for; the exit code is that of the command."""
    program = (
        "import atexit, sys, threading, time\n"
        "from fedgen.server import cli\n"
        "def late(word): time.sleep(0.2); print(word, flush=True)\n"
        "def command(*_):\n"
        "    atexit.register(late, 'handler')\n"
        "    threading.Thread(target=late, args=['thread']).start()\n"
        "    return 3\n"
        "cli._run_command = command\n"
        "sys.exit(cli.main())"
    )
    done = subprocess.run([sys.executable, "-c", program, "list"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.split(), done.stderr) == (3, ["thread", "handler"], "")
