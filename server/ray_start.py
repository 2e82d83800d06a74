"""`python -m fedgen.server.ray_start ARGUMENTS` is `ray start ARGUMENTS` without Ray's telemetry, and with retries.

A head requires a token, unless RAY_AUTH_MODE says otherwise.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from secrets import token_hex
from uuid import uuid4

from fedgen.machine.linux import kill_marked_processes
from fedgen.server.pools.on_ray.ray_cluster import find_token, token_file
from fedgen.server.pools.on_ray.ray_retries import retry_note
from fedgen.server.pools.on_ray.ray_telemetry import without_telemetry


def require_token() -> None:
    """Turn on Ray's authentication, and create a token that only this user can read if there is none."""
    if os.environ.setdefault("RAY_AUTH_MODE", "token").lower() != "token":
        return
    token, source = find_token()
    path = token_file()
    if source == str(path) and token:
        _make_private(path)
    if not token:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        path.touch(0o600)
        path.chmod(0o600)  # an empty file may have been there
        path.write_text(token_hex(32))
        source = str(path)
    print(
        f"This cluster requires the token of {source}. Copy it to ~/.ray/auth_token on every other machine, as by "
        "`scp -p`, and set RAY_AUTH_MODE=token there.",
        file=sys.stderr,
    )


def _make_private(path: Path) -> None:
    """Keep other users from reading a token file. Ray itself writes one that all can read."""
    try:
        if path.stat().st_mode & 0o077:
            path.chmod(0o600)
    except OSError as error:  # such as a secret that is mounted read-only
        print(f"warning: other users can read {path}, which cannot be changed ({error.strerror})", file=sys.stderr)


def main() -> None:
    attempt, marker = int(os.environ.pop("FEDGEN_RAY_ATTEMPT", "1")), uuid4().hex
    os.environ.update(RAY_USAGE_STATS_ENABLED="0", FEDGEN_RAY_MARKER=marker)
    if "--head" in sys.argv:
        require_token()  # before Ray reads its variables
    from ray.scripts.scripts import cli

    try:
        with without_telemetry():
            cli(["start", *sys.argv[1:]], prog_name="ray")
    except Exception as error:
        kill_marked_processes(marker)
        if not (note := retry_note(error, attempt)):
            raise
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:  # those that had ended by themselves
                pass
        print(f"{error}\n{note}", file=sys.stderr, flush=True)
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "FEDGEN_RAY_ATTEMPT": str(attempt + 1)})


if __name__ == "__main__":
    main()
