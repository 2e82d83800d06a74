"""Runs and studies that 0.10.0 began on a tokenizer's records or on tags continue under their unchanged script."""

import json
import os
import sys

import pytest
from language_models import save_language_models
from paths import ROOT
from released_code import call, extract_code

pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")

SCRIPT = """
import json, sys
import fedgen, torch, transformers as hf
from torch.utils.data import TensorDataset

torch.manual_seed(0)
ids = torch.randint(9, 21, (12, 6))
mask = (torch.arange(6) < 3 + torch.arange(12)[:, None] % 4).long()

def records(**columns):
    return [{key: column[row] for key, column in columns.items()} for row in range(12)]

def experiment(samples, **model):
    return fedgen.Experiment(
        data={"train": samples, "test": samples, "clients": 2, "partition": "iid"},
        model=model,
        federation={"rounds": int(sys.argv[1])},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )

tokens = {"loss": "token_cross_entropy"}
score = hf.AutoModelForSequenceClassification.from_pretrained("./masked", num_labels=1)
experiments = {
    "copies": experiment(records(input_ids=ids, labels=ids), name="./gpt", **tokens),
    "mask": experiment(records(input_ids=ids * mask, attention_mask=mask, label=ids[:, 0] % 2), name="./sentiment"),
    "tags": experiment(TensorDataset(ids, ids % 3), name="./masked", trained="lora", **tokens),
    "shifted": experiment(records(input_ids=ids[:, :-1], labels=ids[:, 1:]), name="./gpt", **tokens),
    "floats": experiment(records(input_ids=ids, label=(ids[:, 0] % 2).float()), name=score),
}
report = {}
for name, each in experiments.items():
    result = fedgen.run(each, name, resume=True)
    report[name] = {"loss": result.metrics["loss"], "warnings": [*map(str, result.warnings)]}
    logits = result.model()(input_ids=ids * mask, attention_mask=mask).logits
    report[name] |= {"outputs": logits.shape[-1], "rounds": result.rounds}
    if name == "mask":
        report[name]["expected"] = torch.nn.functional.cross_entropy(logits, ids[:, 0] % 2).item()
        if result.rounds > 1:  # The release could not export this run.
            fedgen.export(result, f"export-{result.rounds}")
study = fedgen.sweep(experiments["copies"].replace(federation={"rounds": 1}), out="study", seeds=int(sys.argv[1]))
hashes = [fedgen.Result.open(run.folder).sha256 for run in study.runs]
report["study"] = {"warnings": [*map(str, study.warnings)], "hashes": hashes}
print(json.dumps(report))
"""


@pytest.mark.release
def test_stored_runs_resume_corrected_with_a_warning_and_keep_their_head(tmp_path, tmp_path_factory):
    (save_language_models(tmp_path) / "script.py").write_text(SCRIPT)

    def run_script(code, rounds):
        environment = os.environ | {"PYTHONPATH": str(code), "HF_HUB_OFFLINE": "1"}
        output = call(sys.executable, "script.py", str(rounds), cwd=tmp_path, env=environment)
        return json.loads(output.splitlines()[-1])

    released = run_script(extract_code("424ba8fc", tmp_path_factory), rounds=1)
    for rounds in (2, 3):
        now = run_script(ROOT, rounds)
        corrected = {name for name, each in now.items() if any("now corrected" in text for text in each["warnings"])}
        assert corrected == {"copies", "mask", "tags", "study"}
        assert now["mask"]["loss"] == pytest.approx(now["mask"]["expected"], abs=1e-5)
        assert now["copies"]["loss"] > 2 > released["copies"]["loss"] / 2
        assert now["tags"]["outputs"] == released["tags"]["outputs"] > 3
        assert now["floats"]["rounds"] == rounds
        assert released["study"]["hashes"][0] in now["study"]["hashes"]
