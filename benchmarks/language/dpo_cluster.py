"""The DPO recipe of examples/federated_lora.py on one process, on Ray, and on nodes without the project's files."""

import shutil
import sys
import tempfile
from pathlib import Path

from benchmarks.helpers.harness import ROOT, table
from benchmarks.language.setting import model_name

sys.path.append(str(ROOT / "tests" / "helpers"))

from isolated_cluster import isolated_cluster
from networks import joined

MAIN = """
import json, os, sys
import fedgen
from federated_lora import experiment_of

runtimes = {
    "two nodes without the project's files": {"address": os.environ["HEAD"]},
    "Ray with two workers": {"backend": "ray", "workers": 2},
    "serial": {"backend": "serial"},
}
experiment = experiment_of("dpo", sys.argv[1]).replace(training={"block": 1}, tracking={"report": False})
rows = []
for number, (name, runtime) in enumerate(runtimes.items()):
    result = fedgen.run(experiment.replace(runtime=runtime), f"runs/{number}")
    losses = (f"{metrics['loss']:.4f}" for metrics in (result.initial_metrics, result.metrics))
    rows.append([name, result.state, *losses, result.sha256[:16]])
print(json.dumps(rows[::-1]))
"""


def dpo_cluster(seeds: list[int], tiny: bool) -> str:
    """Two rounds of DPO with three clients. The nodes see neither the script nor the model's files. It needs root."""
    from huggingface_hub import snapshot_download

    try:
        with tempfile.TemporaryDirectory() as scratch, joined(4), isolated_cluster() as cluster:
            model = model_name(Path(scratch), tiny)
            folder = (
                model if tiny else snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
            )
            shutil.copytree(folder, cluster.private / "model")
            shutil.copy(ROOT / "examples" / "federated_lora.py", cluster.project)
            (cluster.project / "main.py").write_text(MAIN)
            rows = cluster.answer("main.py", str(cluster.private / "model"), HF_HUB_OFFLINE="1")
    except PermissionError as error:
        return f"Not measured: {error}"
    return table(("backend", "state", "test loss before", "after", "SHA-256"), rows)
