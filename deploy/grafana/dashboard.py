"""Writes dashboard.json, the Grafana dashboard of runs: python deploy/grafana/dashboard.py."""

import json
from pathlib import Path
from typing import Any

SOURCE = {"type": "prometheus", "uid": "${datasource}"}
WIDTH, HEIGHT = 8, 7

# title, unit, {legend: query}
PANELS: list[tuple[str, str, dict[str, str]]] = [
    ("Test accuracy", "percentunit", {"{{run}}": 'fedgen_metric{metric="accuracy", split="test", run=~"$run"}'}),
    ("Loss", "none", {"{{run}} {{split}}": 'fedgen_metric{metric="loss", run=~"$run"}'}),
    (
        "Progress",
        "percentunit",
        {"{{run}}": '(fedgen_last_round{run=~"$run"} + 1) / fedgen_rounds_planned{run=~"$run"}'},
    ),
    (
        "Client updates a second",
        "ops",
        {"{{run}}": 'rate(fedgen_client_updates_total{outcome="admitted", run=~"$run"}[$__rate_interval])'},
    ),
    (
        "Seconds a round, by phase",
        "s",
        {
            "{{run}} {{phase}}": 'rate(fedgen_round_seconds_total{run=~"$run"}[$__rate_interval]) '
            '/ on (run) group_left () rate(fedgen_rounds_total{run=~"$run"}[$__rate_interval])'
        },
    ),
    (
        "Time left",
        "s",
        {
            "{{run}}": '(fedgen_rounds_planned{run=~"$run"} - fedgen_last_round{run=~"$run"} - 1) '
            '/ (rate(fedgen_rounds_total{run=~"$run"}[$__rate_interval]) > 0)'
        },
    ),
    (
        "Clients without an update, by outcome",
        "ops",
        {
            "{{run}} {{outcome}}": 'rate(fedgen_client_updates_total{outcome!="admitted", run=~"$run"}'
            "[$__rate_interval])"
        },
    ),
    (
        "Rejected updates, by reason",
        "ops",
        {"{{run}} {{reason}}": 'rate(fedgen_rejections_total{run=~"$run"}[$__rate_interval])'},
    ),
    ("Traffic", "Bps", {"{{run}} {{direction}}": 'rate(fedgen_traffic_bytes_total{run=~"$run"}[$__rate_interval])'}),
    (
        "Workers, and blocks without a result",
        "none",
        {
            "{{run}} running": 'fedgen_workers{run=~"$run"}',
            "{{run}} wanted": 'fedgen_workers_wanted{run=~"$run"}',
            "{{run}} blocks": 'fedgen_blocks_waiting{run=~"$run"}',
        },
    ),
    (
        "Events and skipped rounds",
        "none",
        {
            "{{run}} {{event}}": 'increase(fedgen_events_total{event!~"admitted|rejected", run=~"$run"}'
            "[$__rate_interval])",
            "{{run}} skipped": 'increase(fedgen_rounds_skipped_total{run=~"$run"}[$__rate_interval])',
        },
    ),
    (
        "Memory",
        "bytes",
        {
            "{{run}} process": 'fedgen_memory_bytes{run=~"$run"}',
            "{{run}} GPU": 'fedgen_gpu_memory_bytes{run=~"$run"}',
        },
    ),
]


def panel(number: int, title: str, unit: str, queries: dict[str, str]) -> dict[str, Any]:
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": title,
        "datasource": SOURCE,
        "gridPos": {"x": number % 3 * WIDTH, "y": number // 3 * HEIGHT, "w": WIDTH, "h": HEIGHT},
        "fieldConfig": {"defaults": {"unit": unit, "custom": {"lineWidth": 2, "spanNulls": True}}, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi"}},
        "targets": [
            {"refId": chr(65 + index), "datasource": SOURCE, "expr": query, "legendFormat": legend}
            for index, (legend, query) in enumerate(queries.items())
        ],
    }


def dashboard() -> dict[str, Any]:
    return {
        "title": "fedgen",
        "uid": "fedgen",
        "schemaVersion": 39,
        "editable": True,
        "refresh": "15s",
        "time": {"from": "now-1h", "to": "now"},
        "tags": ["fedgen"],
        "templating": {
            "list": [
                {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"},
                {
                    "name": "run",
                    "type": "query",
                    "datasource": SOURCE,
                    "query": "label_values(fedgen_running, run)",
                    "refresh": 2,
                    "multi": True,
                    "includeAll": True,
                    "allValue": ".*",
                },
            ]
        },
        "panels": [panel(number, *each) for number, each in enumerate(PANELS)],
    }


if __name__ == "__main__":
    Path(__file__).with_suffix(".json").write_text(json.dumps(dashboard(), indent=2) + "\n")
