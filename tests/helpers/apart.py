"""The server of real participants on one node of `networks`, behind the proxy of deploy/sites, and they on others."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from networks import address, inside

from benchmarks.helpers.harness import ROOT
from benchmarks.helpers.superlink import Study
from fedgen import Experiment

SERVER = f"{address(1)}:443"

SITES = ROOT / "deploy" / "sites"

STUDY = "/srv/study"
"""The folder that its files name."""


def changed(name: str, changes: dict[str, str]) -> str:
    """A file of deploy/sites with other folders and ports."""
    text = (SITES / name).read_text()
    for before, after in changes.items():
        assert before in text, f"{name} does not name {before}"
        text = text.replace(before, after)
    return text


def proxy_file(folder: Path, study: Path, behind: int, listen: str) -> Path:
    """The proxy of deploy/sites before a port of this machine, with its other files in a folder."""
    changes = {STUDY: str(study), "127.0.0.1:8000": f"127.0.0.1:{behind}", "listen 443": f"listen {listen}"}
    scratch = "".join(
        f"{kind}_temp_path {folder}/{kind};\n" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    lines = (
        *("daemon off;", "master_process off;", f"pid {folder}/pid;", f"error_log {folder}/error.log;", "events {}"),
        *("http {", f"access_log {folder}/access.log;", scratch, changed("nginx.conf", changes), "}"),
    )
    path = folder / "nginx.conf"
    path.write_text("\n".join(lines))
    return path


class Apart(Study):
    """The server on node 1, its participants on nodes 2, 3, ...  tables: of the experiment.  keys: of sites.toml."""

    def __init__(
        self, home: Path, names: Sequence[str], rounds: int, tables: Mapping[str, Any] | None = None, **keys: object
    ) -> None:
        asked = Experiment(
            data={"clients": len(names), "validation": 0.0},
            training={"block": 1},  # as at the participants
            federation={"rounds": rounds, "cohort": 1.0, "evaluate_every": 20},
            tracking={"report": False},
        )
        super().__init__(home, asked.replace(**tables or {}), names, address(1), **keys)
        for name in names:
            self.edit(home / name / f"{name}.toml", server=SERVER)

    def node(self, name: str) -> int:
        return self.names.index(name) + 2 if name in self.names else 1

    def start(self, name: str, *command: str) -> None:
        super().start(name, *inside(self.node(name), *command))

    def proxy(self, nginx: str) -> None:
        self.start("proxy", nginx, "-c", str(proxy_file(self.home, self.home / "study", self.port, "443")))
