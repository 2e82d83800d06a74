"""The setting of `robust_lora` with the gradient attack, the rule `learned_weights`, and a rate for each row."""

from __future__ import annotations

import tempfile
from pathlib import Path

from benchmarks.helpers.defence_table import Setting, Tables
from benchmarks.helpers.harness import ROOT
from benchmarks.language import robust_lora
from benchmarks.language.setting import model_name
from fedgen import Experiment

RATES = (0.003, 0.01, 0.03)

RULES: dict[str, Tables] = {
    **{name: {"aggregation": aggregation} for name, aggregation in robust_lora.RULES.items()},
    "weighted Flag with `worker_momentum`": {
        "aggregation": robust_lora.RULES["weighted Flag"],
        "training": {"wrappers": ["worker_momentum"]},
    },
    "`learned_weights`": {"aggregation": {"rule": "learned_weights"}},
}
ATTACKS = {
    **{name: byzantine["attack"] for name, byzantine in robust_lora.ATTACKS.items() if byzantine},
    "`gradient_ascent`": "gradient_ascent",
}


def defended_lora(seeds: list[int], tiny: bool) -> str:
    """Test accuracy (%) of MiniLM with LoRA on ten intents of Banking77, each row at its best rate without attack."""
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) if tiny else ROOT / "runs" / "language-defended-lora"
        robust_lora.write_texts(folder, tiny)
        model = model_name(folder, tiny) if tiny else robust_lora.MODEL

        def experiment(seed: int) -> Experiment:
            plain = robust_lora.experiment(folder, model, "mean", "no attack", seed, 1 if tiny else robust_lora.ROUNDS)
            return plain.replace(data={"validation": 0.2 if tiny else 0.1})

        setting = Setting(experiment, RATES[:1] if tiny else RATES, robust_lora.ATTACKERS, folder)
        return setting.compare(RULES, ATTACKS, seeds)
