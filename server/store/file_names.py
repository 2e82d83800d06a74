"""Names of the files in a run folder."""

EXPERIMENT, RESOLVED, ENVIRONMENT, PARTITION = "experiment.toml", "resolved.toml", "environment.json", "partition.json"
SHARDS = "shards.json.gz"
COLUMNS, PREPARATION = "columns.json", "preparation.json"
MERGED = "merged_categories.json"
METRICS, EVENTS = "metrics.jsonl", "events.jsonl"
CLIENTS, LINKS = "clients.csv", "links.csv"
SITES = "sites.json"
PRIVACY = "privacy.json"
CHECKPOINTS = "checkpoints"
RESULT, MODEL, BEST = "result.json", "model.safetensors", "best.safetensors"
EXHIBITS = "exhibits.jsonl"
UPDATES = "updates.log"
MAIN = "main_code.py"
NETWORK = "network.json"
USAGE = "usage.json"
TRACEBACKS = "tracebacks.txt"
WORKER_OUTPUT = "workers.log"
REPORT, FIGURES = "report.html", "figures"
MEASUREMENTS = "measurements.json"
AUDIT, AUDIT_PAGE = "audit.json", "audit.html"

EARLIER = "earlier"
"""The folder with the result and the models of a finished run, for as long as more rounds are being added to it."""

FIRST = (ENVIRONMENT, EXPERIMENT, MAIN, PARTITION, SHARDS, COLUMNS, PREPARATION, MERGED, SITES, NETWORK, RESOLVED)
"""The files that are written before anything else, all or none."""

ALL = (
    *(EXPERIMENT, RESOLVED, ENVIRONMENT, PARTITION, SHARDS, COLUMNS, PREPARATION, METRICS, EVENTS),
    *(CLIENTS, LINKS, SITES, PRIVACY, CHECKPOINTS, RESULT, MODEL, BEST, MAIN),
    *(EXHIBITS, UPDATES, NETWORK, MERGED, USAGE, TRACEBACKS, REPORT, FIGURES),
)

NO_METRICS = ("round", "client", "byzantine", "samples", "held_back", "name")
"""Columns of `CLIENTS` that hold no metric."""

STUDY, RUNS, PRINTED = "study.json", "runs", "output.log"
"""A study's index, the folder of its runs, and their printed output."""

SUPERSEDED = "superseded"
"""The folder of a study's runs that were repeated after a change. It has a numbered folder for each such command."""

STRESS, STRESS_PAGE = "stress.json", "stress.html"
"""The result of a stress test and its page, in the folder of its study."""


FORMAT = 4
"""The format version of card.json. Versions up to 3 describe generators."""

KIND = "model"

WEIGHTS, PROGRAM, CODE = "model.safetensors", "model.pt2", "model.py"
MLFLOW = "MLmodel"
MLFLOW_LOADER = "loader/fedgen_mlflow_loader.py"
CARD, README = "card.json", "README.md"
READING = "reading"

EXPORT_FILES = (CARD, README, WEIGHTS, PROGRAM, CODE, PREPARATION, MLFLOW, MLFLOW_LOADER)

CLIENT_TESTS = "held back by clients"
"""The key in environment.json for the total size of the clients' local test sets."""
