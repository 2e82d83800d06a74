"""Draws docs/images/dashboard.svg: what the dashboard's queries answer during a run.

It runs examples/quickstart.toml slowly on Ray, loses a worker now and then, and asks a real Prometheus:
PYTHONPATH=. .venv/bin/python deploy/grafana/picture.py
"""

import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from html import escape
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

from fedgen.server.drawing.canvas import COLOURS, FONT_STACK, HEIGHT, WIDTH, colours_of, standalone
from fedgen.server.drawing.curves import CurveLine, curves

DEPLOY = Path(__file__).resolve().parents[1]
ROOT = DEPLOY.parent
RUN_PORT, OWN_PORT = 9471, 9472
SETTINGS = {
    "runtime.workers": 2,
    "training.block": 5,
    "training.epochs": 20,
    "training.optimizer.lr": 0.002,
    "federation.rounds": 60,
    "tracking.report": "false",
    "byzantine": "{ attack = 'garbage', clients = 10 }",
    "tracking.prometheus.port": RUN_PORT,
}
SCALES = {"percentunit": (100, "%"), "bytes": (1e-6, "MB"), "Bps": (1e-6, "MB/s"), "s": (1, "s"), "ops": (1, "1/s")}


@contextmanager
def prometheus(folder: Path, target: int, own: int) -> Iterator[str]:
    """The address of a Prometheus with the rules of deploy/, which reads the port `target` every second."""
    config = folder / "prometheus.yml"
    config.write_text(
        "global: {scrape_interval: 1s, evaluation_interval: 1s}\n"
        f"rule_files: ['{DEPLOY / 'prometheus/rules.yml'}']\n"
        f"scrape_configs: [{{job_name: fedgen, static_configs: [{{targets: ['127.0.0.1:{target}']}}]}}]\n"
    )
    address = f"127.0.0.1:{own}"
    words = [f"--config.file={config}", f"--web.listen-address={address}", f"--storage.tsdb.path={folder / 'data'}"]
    with (folder / "prometheus.log").open("wb") as log:
        process = subprocess.Popen(["prometheus", *words], stdout=log, stderr=log)
    try:
        yield address
    finally:
        process.terminate()
        process.wait()


def asked(address: str, kind: str, **question: object) -> list[dict[str, Any]]:
    """The series that a query finds. kind: "query" or "query_range"."""
    with urlopen(f"http://{address}/api/v1/{kind}?{urlencode(question)}", timeout=10) as answer:
        found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
    return found


def filled(query: str, interval: str) -> str:
    """The query as Grafana sends it, for all runs."""
    return query.replace("$run", ".*").replace("$__rate_interval", interval)


def first_round(address: str, began: float, ended: float) -> float:
    """When it ended; workers take a while to start."""
    (series,) = asked(address, "query_range", query="fedgen_rounds_total > 0", start=began, end=ended, step=1)
    return float(series["values"][0][0])


def lines_of(panel: dict[str, Any], address: str, began: float, ended: float, factor: float) -> list[CurveLine]:
    """The series of a panel by the seconds since the beginning, without those that are 0 throughout."""
    found: dict[str, tuple[list[float], list[float]]] = {}
    span = {"start": began, "end": ended, "step": max(1, (ended - began) // 150)}
    for target in panel["targets"]:
        for series in asked(address, "query_range", query=filled(target["expr"], "10s"), **span):
            label = target["legendFormat"].replace("{{run}}", "")
            for name, value in series["metric"].items():
                label = label.replace(f"{{{{{name}}}}}", value)
            values = [factor * float(value) for _, value in series["values"]]
            if any(values):
                found[label.strip()] = [at - began for at, _ in series["values"]], values
    colours = colours_of(found)
    return [CurveLine(times, values, colours[name], name) for name, (times, values) in found.items()]


def draw(panels: list[dict[str, Any]], address: str, began: float, ended: float) -> str:
    """Three panels side by side, each below its title."""
    rows, high = math.ceil(len(panels) / 3), HEIGHT + 24
    parts = []
    for place, panel in enumerate(panels):
        factor, unit = SCALES.get(panel["fieldConfig"]["defaults"]["unit"], (1, ""))
        lines = lines_of(panel, address, began, ended, factor)
        drawn = curves(lines or [CurveLine([0, ended - began], [0, 0], "grey")], unit, x_label="seconds").svg()
        left, top = place % 3 * WIDTH, place // 3 * high
        title = (
            f'<text x="{left + 6}" y="{top + 18}" style="font: 600 13px {FONT_STACK}">{escape(panel["title"])}</text>'
        )
        parts.append(title + drawn.replace("<svg ", f'<svg x="{left}" y="{top + 24}" ', 1))
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {3 * WIDTH} {rows * high}">'
    whole = f'{head}<path d="M0 0h{3 * WIDTH}v{rows * high}H0z" fill="{COLOURS["paper"]}"/>{"".join(parts)}</svg>'
    return standalone(whole, "The twelve panels of the dashboard during a run that loses workers")


def main() -> None:
    panels = json.loads(Path(__file__).with_name("dashboard.json").read_text())["panels"]
    settings = [f"--set={name}={value}" for name, value in SETTINGS.items()]
    with tempfile.TemporaryDirectory() as folder, prometheus(Path(folder), RUN_PORT, OWN_PORT) as address:
        began = time.time()
        command = [
            "run",
            str(ROOT / "examples/quickstart.toml"),
            f"--out={folder}/quickstart",
            "--chaos=kill-worker=20s",
        ]
        subprocess.run([sys.executable, "-m", "fedgen.server", *command, *settings], check=True)
        ended = time.time()
        svg = draw(panels, address, first_round(address, began, ended), ended)
    (ROOT / "docs/images/dashboard.svg").write_text(svg)


if __name__ == "__main__":
    main()
