"""Programs in processes of their own, forked from one that has imported fedgen and torch: that takes three seconds."""

import atexit
import json
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

SERVER = """
import json, os, sys
import fedgen.server.cli, fedgen.server.run.start

for line in sys.stdin:
    code, folder, out, err = json.loads(line)
    child = os.fork()
    if not child:
        break
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
else:
    sys.exit()
os.chdir(folder)
sys.path[0] = folder
for number, path, flags in ((0, os.devnull, os.O_RDONLY), (1, out, os.O_WRONLY), (2, err, os.O_WRONLY)):
    os.dup2(os.open(path, flags), number)
exec(code)
"""


@cache
def _server() -> subprocess.Popen[str]:
    command = [sys.executable, "-W", "error", "-c", SERVER]
    server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    atexit.register(server.communicate)  # which closes its standard input, so that it ends
    return server


def python(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """`python -W error -c code` in a folder, with fedgen.server.cli imported."""
    server = _server()
    assert server.stdin
    assert server.stdout
    with TemporaryDirectory() as apart:
        files = [Path(apart, name) for name in ("stdout", "stderr")]
        for file in files:
            file.touch()
        print(json.dumps([code, str(folder), *map(str, files)]), file=server.stdin, flush=True)
        returned = int(server.stdout.readline())
        return subprocess.CompletedProcess(code, returned, *(file.read_text() for file in files))


def script(path: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """`python -W error path` in a folder."""
    code = f"import runpy; sys.path[0] = {str(path.parent)!r}; runpy.run_path({str(path)!r}, run_name='__main__')"
    return python(code, folder)


def module(name: str, arguments: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    """`python -W error -m name arguments` in a folder."""
    code = f"import runpy; sys.argv[1:] = {arguments}; runpy.run_module({name!r}, run_name='__main__', alter_sys=True)"
    return python(code, folder)
