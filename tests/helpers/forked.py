"""Programs in processes of their own, forked from one that has imported fedgen and torch, which takes seconds.

Start a fresh Python only if the start is the subject: what it imports, or a variable that an import reads.
"""

import atexit
import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

SERVER = """
import gc, json, os, sys
sys.modules["triton"] = None  # whose bindings would report the frozen objects as leaks at the exit
import matplotlib.figure, torch._dynamo
del sys.modules["triton"]
import fedgen.server.cli, fedgen.server.run.start

gc.freeze()
for line in sys.stdin:
    code, folder, environment, out, err = json.loads(line)
    child = os.fork()
    if not child:
        break
    print(child, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
else:
    os._exit(0)
os.chdir(folder)
sys.path[0] = folder
os.environ.update(environment)
for number, path, flags in ((0, os.devnull, os.O_RDONLY), (1, out, os.O_WRONLY), (2, err, os.O_WRONLY)):
    os.dup2(os.open(path, flags), number)
exec(code)
"""

ENVIRONMENT = dict(os.environ)
"""The variables before any test has changed them."""


@cache
def _server() -> subprocess.Popen[bytes]:
    command = [sys.executable, "-W", "error", "-c", SERVER]
    server = subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=ENVIRONMENT)
    atexit.register(server.communicate)  # which closes its standard input, so that it ends
    return server


@contextmanager
def _fork(code: str, folder: Path, variables: dict[str, str]) -> Iterator[subprocess.CompletedProcess[str]]:
    """Start the code, and yield its result, which is filled in at the end. A fork that still runs then is killed."""
    server, result = _server(), subprocess.CompletedProcess(code, None)
    with TemporaryDirectory() as apart:
        files = [Path(apart, name) for name in ("stdout", "stderr")]
        for file in files:
            file.touch()
        request = [code, str(folder), os.environ | variables, *map(str, files)]
        server.stdin.write(f"{json.dumps(request)}\n".encode())
        pid = int(server.stdout.readline())
        try:
            yield result
        finally:
            if not _has_ended(timeout_s=0):
                os.kill(pid, signal.SIGKILL)
            result.returncode = int(server.stdout.readline())
            result.stdout, result.stderr = (file.read_text() for file in files)


def _has_ended(timeout_s: float | None) -> bool:
    return bool(select.select([_server().stdout], [], [], timeout_s)[0])


@contextmanager
def killed_at_exit(code: str, folder: Path) -> Iterator[Callable[[], bool]]:
    """Run the code until the block ends with kill -9. Yield a function that tells whether it still runs."""
    with _fork(code, folder, {}):
        yield lambda: not _has_ended(timeout_s=0)


def python(code: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """`python -W error -c code` in a folder, with sys and fedgen.server.cli imported."""
    with _fork(code, folder, variables) as result:
        _has_ended(timeout_s=None)
    return result


def script(path: Path, folder: Path, *arguments: object, **variables: str) -> subprocess.CompletedProcess[str]:
    """`python -W error path arguments` in a folder."""
    code = f"import runpy; sys.path[0], sys.argv[1:] = {str(path.parent)!r}, {[*map(str, arguments)]}\n"
    return python(f"{code}runpy.run_path({str(path)!r}, run_name='__main__')", folder, **variables)


def module(name: str, arguments: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    """`python -W error -m name arguments` in a folder."""
    code = f"import runpy; sys.argv[1:] = {arguments}; runpy.run_module({name!r}, run_name='__main__', alter_sys=True)"
    return python(code, folder)


def command(folder: Path, *words: object, **variables: str) -> subprocess.CompletedProcess[str]:
    """`fedgen words` in a folder."""
    return python(f"sys.exit(fedgen.server.cli.main({[*map(str, words)]}))", folder, **variables)
