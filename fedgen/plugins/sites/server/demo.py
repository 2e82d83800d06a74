"""`fedgen sites demo`: a SuperLink, three sites with their own rows and a run, all on one machine."""

import csv
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from socket import create_server

from fedgen.errors import FedgenError, SettingError
from fedgen.files.text import read_text
from fedgen.server.experiment_file import pair

NAMES = ("basel", "bern", "chur")

SUPERLINK = "from flwr.superlink.cli.flower_superlink import flower_superlink; flower_superlink()"

EXIT_TIMEOUT_S = 10.0
"""The time that a process gets to exit before it is killed."""

EXPERIMENT = """\
# Three hospitals learn who has diabetes; each keeps its patients.

[data]
standardise = true
client_test = 0.2 # the fraction of its patients that each hospital holds out for evaluation

[model]
name = "logistic"

[training]
epochs = 5

[federation]
rounds = 10
"""

NEXT_STEPS = """\
To use real machines, copy server/ to one that all sites can reach, and each site's folder to that site's machine.
There, name the server's address in NAME.toml, and have an operator accept each experiment (experiments = "ask").
docs/howto/sites.md explains the rest."""


def run_demo(home: Path, patients: Path) -> None:
    """Run the demo on a table with the column `hospital`, printing each command as a user would type it."""
    if home.exists():
        raise SettingError(f"{home} exists already; name a new folder")
    home.mkdir(parents=True)
    # Binding to port 0 makes the system choose a free port, which the SuperLink then takes.
    with create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    address = f"127.0.0.1:{port}"

    # 1. Set up the server and the sites: each site gives its public key, and gets the server's CA certificate. The
    # sites accept any experiment, as the demo has no operator to ask.
    _fedgen(home, "sites", "init", "server")
    for name in NAMES:
        _fedgen(home, "site", "init", f"{name}/{name}.toml")
        _fedgen(home, "sites", "add", f"{name}/{name}.pub", "--sites", "server/sites.toml")
        shutil.copy(home / "server/ca.crt", home / name)
        _set(home / name / f"{name}.toml", server=address, experiments="any")
    _set(home / "server/sites.toml", address=address)
    _split_patients(patients, home)
    (home / "experiment.toml").write_text(EXPERIMENT, "utf-8")

    # 2. Run the experiment while the SuperLink and the sites run in the background.
    with ExitStack() as running:
        running.enter_context(
            _run_background(home, "server/superlink.log", _superlink(home / "server/sites.toml", port))
        )
        for name in NAMES:
            print(f"$ fedgen site join {name}/{name}.toml &")
            joining = _fedgen_command("site", "join", f"{name}/{name}.toml")
            running.enter_context(_run_background(home, f"{name}/join.log", joining))
        _fedgen(home, "run", "experiment.toml", "--sites", "server/sites.toml", "--out", "run")

    # 3. Each site exports the model that it has received.
    for name in NAMES:
        _fedgen(home, "site", "model", f"{name}/{name}.toml", "--out", f"{name}/model")
    print(f"\nAll files are in {home}, and all processes have ended. {NEXT_STEPS}")


def _split_patients(patients: Path, home: Path) -> None:
    """Give each site the rows of its hospital, and the server all other rows."""
    head, *rows = csv.reader(read_text(patients).content.splitlines())
    column = head.index("hospital")
    by_file: dict[Path, list[list[str]]] = {home / name / "data.csv": [] for name in NAMES}
    by_file[home / "server/test.csv"] = []
    for row in rows:
        site_path = home / row[column].lower() / "data.csv"
        by_file[site_path if site_path in by_file else home / "server/test.csv"].append(row)
    for path, own_rows in by_file.items():
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([*cells[:column], *cells[column + 1 :]] for cells in [head, *own_rows])


def _set(path: Path, **keys: object) -> None:
    """Change settings in a TOML file, keeping its comments."""
    lines = read_text(path).content.splitlines()
    for key, value in keys.items():
        (index,) = [index for index, line in enumerate(lines) if line.startswith(f"{key} = ")]
        lines[index] = pair(key, value).rstrip("\n")
    path.write_text("\n".join(lines) + "\n", "utf-8")


def _fedgen_command(*words: str) -> list[str]:
    """Return the command line that runs fedgen from this installation."""
    return [sys.executable, "-m", "fedgen.server", *words]


def _superlink(sites: Path, port: int) -> list[str]:
    """Return the SuperLink command from the server's file, with another port."""
    (line,) = [line for line in read_text(sites).content.splitlines() if line.startswith("# flower-superlink")]
    words = shlex.split(line.removeprefix("# "))[1:]
    words[words.index("--port") + 1] = str(port)
    print(f"$ flower-superlink {shlex.join(words[:6])} ... &")
    return [sys.executable, "-c", SUPERLINK, *words]


def _environment(home: Path) -> Mapping[str, str]:
    return {"FLWR_TELEMETRY_ENABLED": "0", **os.environ, "FLWR_HOME": str(home / "server/flwr")}


def _fedgen(home: Path, *words: str) -> None:
    print(f"$ fedgen {shlex.join(words)}", flush=True)
    if subprocess.run(_fedgen_command(*words), cwd=home, env=_environment(home)).returncode:
        raise FedgenError(f"`fedgen {shlex.join(words)}` failed in {home}; the log files there have the details")


@contextmanager
def _run_background(home: Path, log: str, words: Sequence[str]) -> Iterator[None]:
    """Run a background process for the duration of the block."""
    with (home / log).open("w") as file:
        process = subprocess.Popen(words, cwd=home, env=_environment(home), stdout=file, stderr=file)
    try:
        yield
    finally:
        process.terminate()
        try:
            process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
