"""Runs and studies that 0.6.0 began with a model object keep their defaults under their unchanged script."""

import json
import os
import sys

import pytest
from language_models import CHAT, save_language_models
from paths import ROOT
from released_code import call, extract_code

from fedgen import Experiment, replay, run

pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import transformers

pytestmark = pytest.mark.needs("hub")

SCRIPT = """
import json, sys
import fedgen, peft, torch, transformers

def load():
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained("./gpt", embd_pdrop=0.3)
    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))

def plain():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

def compute_loss(model, batch):
    return model(input_ids=batch[0], labels=batch[0]).loss

def experiment(dataset, model, **training):
    return fedgen.Experiment(
        data={"dataset": dataset, "clients": 2, "partition": "iid", "validation": 0.0},
        model=model,
        training=training,
        federation={"rounds": 1},
        runtime={"backend": "serial", "data_dir": "."},
        tracking={"report": False},
    )

chat = {"name": "chat", "train": "train.jsonl", "test": "train.jsonl"}
texts = {"name": "tokenised", "train": "texts.csv", "test": "texts.csv", "tokenizer": "./llama", "length": 8}
llama = transformers.AutoModelForCausalLM.from_pretrained("./llama")
runs = {
    "peft": experiment(chat, {"name": load()}),
    "lora": experiment(texts, {"name": llama, "trained": "lora"}, compute_loss=compute_loss),
}
studies = {"function": experiment(chat | {"tokenizer": "./gpt"}, {"name": load})}
studies["plain"] = experiment("digits", plain, engine="stacked")  # further seeds would get native, with other bits
studies["spsa name"] = experiment(chat, {"name": "./llama", "trained": "lora"}, method="spsa")
studies["spsa function"] = experiment(chat | {"tokenizer": "./gpt"}, {"name": load}, method="spsa")
studies["spsa plain"] = experiment("digits", plain, method="spsa")
runs["spsa"] = studies["spsa name"]
report = {}
for out, size in json.loads(sys.argv[1]).items():
    for name, each in runs.items():
        result = fedgen.run(each.replace(federation={"rounds": size}), f"{out}/{name}", resume=True)
        report[f"{out} {name}"] = result.sha256
    for name, each in studies.items():
        study = fedgen.sweep(each, out=f"{out}/{name}", seeds=size)
        report[f"{out} {name}"] = sorted(fedgen.Result.open(run.folder).sha256 for run in study.runs)
        report[f"{out} {name} warnings"] = [*map(str, study.warnings)]
print(json.dumps(report))
"""


def test_a_language_model_has_the_same_reference_in_every_process(tmp_path):
    folder = save_language_models(tmp_path) / "llama"
    first, second, other = (transformers.AutoModelForCausalLM.from_pretrained(folder) for _ in range(3))
    second.generation_config._original_object_hash += 1  # as in a process with another salt
    other.generation_config.max_new_tokens = 3
    first_name, second_name, other_name = (
        Experiment(model={"name": each}).model.name for each in (first, second, other)
    )
    assert first_name == second_name != other_name


def test_a_run_without_the_new_keys_resumes_with_sgd_and_dropout(tmp_path):
    model = transformers.AutoModelForCausalLM.from_pretrained(save_language_models(tmp_path) / "gpt", embd_pdrop=0.3)
    script = Experiment(
        data={"dataset": CHAT, "clients": 2, "validation": 0.0},
        model={"name": model, "trained": "lora"},
        federation={"rounds": 2},
        runtime={"backend": "serial", "data_dir": str(tmp_path)},
        tracking={"report": False},
    )
    earlier = script.replace(model={"legacy_object": True}, training={"optimizer": "sgd"})
    folder = run(earlier.replace(federation={"rounds": 1}), tmp_path / "stored").folder
    for name in ("experiment.toml", "resolved.toml"):
        (folder / name).write_text((folder / name).read_text().replace("legacy_object = true\n", ""))
    environment = json.loads((folder / "environment.json").read_text())
    environment["changed_defaults"].remove("training.auto_optimizer was null")
    (folder / "environment.json").write_text(json.dumps(environment))
    assert run(script, folder, resume=True).sha256 == run(earlier, tmp_path / "whole").sha256
    assert run(script, tmp_path / "new").sha256 != run(earlier, tmp_path / "whole", resume=True).sha256


@pytest.mark.release
def test_stored_runs_resume_and_studies_get_seeds_with_the_earlier_defaults(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(save_language_models(tmp_path))
    (tmp_path / "script.py").write_text(SCRIPT)

    def run_script(code, **sizes):
        # In 0.6.0, the reference of a language model depended on Python's salted hashes.
        environment = os.environ | {"PYTHONPATH": str(code), "PYTHONHASHSEED": "0", "HF_HUB_OFFLINE": "1"}
        output = call(sys.executable, "script.py", json.dumps(sizes), cwd=tmp_path, env=environment)
        return json.loads(output.splitlines()[-1])

    released = run_script(extract_code("ab23f343", tmp_path_factory), begun=1, whole=2)
    current = run_script(ROOT, begun=2, new=2)
    for name in ("peft", "lora", "function", "spsa name", "spsa function"):
        assert current[f"begun {name}"] == released[f"whole {name}"] != current[f"new {name}"]
    assert any('training.optimizer = "sgd"' in warning for warning in current["begun function warnings"])
    assert any("limit_adapters = true" in warning for warning in current["begun spsa name warnings"])
    assert replay(tmp_path / "begun" / "spsa").sha256 == current["begun spsa"] != current["new spsa"]
    for name in ("plain", "spsa plain"):
        assert current[f"begun {name}"] == released[f"whole {name}"] == current[f"new {name}"]
        assert current[f"begun {name} warnings"] == current[f"new {name} warnings"]
