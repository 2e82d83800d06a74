"""Keep a Ray head from sending HTTP requests.

The head's API server sends them even with usage statistics and the dashboard off. It asks three cloud metadata
addresses where it runs, unless `~/ray_bootstrap_config.yaml` exists, and after `ray start` it reports to Ray's
developers that usage statistics are off. Ray has no setting for either.
"""

import os
import site
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch


@contextmanager
def without_telemetry() -> Iterator[None]:
    """Within this context, a Ray head starts without an API server, or with one that sends nothing.

    Only the dashboard and Ray jobs need that server. Workers keep the user's environment.
    """
    from ray._private.node import Node

    start_api_server = Node.start_api_server

    def start_if_needed(node: Node, *, include_dashboard: bool | None, **options: Any) -> None:
        if include_dashboard is False:
            return
        session = node.get_session_dir_path()  # type: ignore[no-untyped-call]
        with patch.dict(os.environ, _silent_environment(Path(session, "home"))):
            start_api_server(node, include_dashboard=include_dashboard, **options)

    with patch.object(Node, "start_api_server", start_if_needed):
        yield


def _silent_environment(home: Path) -> dict[str, str]:
    """Create a home folder for the API server, and return the variables with which it sends nothing."""
    home.mkdir(mode=0o700, exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("{}\n")
    if not (home / ".ray").is_symlink():
        (home / ".ray").symlink_to(Path.home() / ".ray")  # holds the authentication token
    return {
        "HOME": str(home),
        "PYTHONUSERBASE": site.getuserbase(),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "",
    }
