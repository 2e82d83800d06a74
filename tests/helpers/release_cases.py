"""Short experiments whose results must equal those of the last release (tests/project/test_release_results.py).

`python release_cases.py CODE OUT [NAME ...]` runs them with the fedgen in the folder CODE, which must be on PYTHONPATH,
and writes OUT/results.json. The release runs this file too, so use only settings and names that the release has.
"""

import json
import sys
import traceback
from pathlib import Path

from paths import ROOT

BASE = {
    "experiment": {"seed": 3},
    "data": {"clients": 8},
    "model": {"name": "mlp", "hidden": [8]},
    "training": {"steps": 2, "batch_size": 8, "block": 3},
    "federation": {"rounds": 3, "cohort": 6},
    "runtime": {"backend": "serial"},
    "tracking": {"report": False},
}


def case(*layers, **tables):
    """Merge layers of tables into `BASE`. A table [model] with a name replaces the earlier one; None removes a key."""
    merged = {}
    for layer in (BASE, *layers, tables):
        for name, keys in layer.items():
            merged[name] = keys if name == "model" and "name" in keys else merged.get(name, {}) | keys
    return {name: {key: value for key, value in keys.items() if value is not None} for name, keys in merged.items()}


def attacked(attack, rule, *wrappers):
    return {"byzantine": {"attack": attack, "clients": 1}, "aggregation": {"rule": rule, "wrappers": wrappers, "f": 1}}


def patients(**parameters):
    return {"name": "table", "path": str(ROOT / "examples" / "patients.csv"), **parameters}


def custom(dataset, **keys):
    return {"data": {"dataset": f"release_components:{dataset}", "partition": "iid", **keys}}


MOMENTUM = {"name": "sgd", "momentum": 0.5}
EPOCH = {"training": {"steps": None, "batch_size": 32}}
PERSONAL = {"data": {"partition": "iid", "client_test": 0.2}}
GOSSIP = {"federation": {"mode": "gossip", "cohort": None}, "gossip": {"topology": "ring", "seed_agreement": False}}
EVENTS = {"federation": {"rounds": 24, "evaluate_every": 12}, "gossip": {"clock": "events"}}
SPSA = {"training": {"method": "spsa", "steps": None, "optimizer": {"lr": 0.1}}}
PRIVATE = {"privacy": {"epsilon": 8.0, "noise": "repeatable"}, "data": {"partition": "iid"}}
GAN = {
    "model": {"name": "gan", "networks": {"name": "mlp", "hidden": [8]}, "latent": 4},
    "federation": {"rounds": 2, "evaluate_every": 2},
}
BRIEF_EVALUATION = {"classifiers": ["knn"], "judged": 50}

CASES = {
    "defaults": case(model={"name": "mlp"}, training={"steps": None, "batch_size": None, "block": None}),
    "fedprox with adam": case(
        EPOCH,
        data={"standardise": True},
        model={"label_smoothing": 0.1, "class_weights": "balanced", "metrics": ["accuracy", "f1", "auc"]},
        training={"proximal": 0.1, "clip_norm": 1.0, "optimizer": "adam", "schedule": {"name": "cosine", "rounds": 3}},
    ),
    "scaffold with server momentum": case(training={"method": "scaffold"}, federation={"server_optimizer": MOMENTUM}),
    "fednova with yogi": case(EPOCH, training={"method": "fednova"}, federation={"server_optimizer": "yogi"}),
    "feddyn": case(training={"method": "feddyn"}),
    "ditto": case(PERSONAL, training={"method": "ditto"}),
    "fedrep": case(PERSONAL, training={"method": "fedrep"}, federation={"finetune_steps": 1}),
    "fedbn": case(PERSONAL, model={"norm": "batch"}, training={"method": "fedbn"}),
    "fedbuff": case(
        federation={"buffer": 2, "concurrency": 4, "server_optimizer": "adam"}, virtual_time={"step_s": "log_normal"}
    ),
    "krum under alie": case(attacked({"name": "alie", "z": 1.5}, "krum"), training={"wrappers": ["worker_momentum"]}),
    "trimmed mean under label flipping": case(attacked("label_flip", "trimmed_mean", "nnm")),
    "auto under alie": case(attacked({"name": "alie", "z": 1.5}, "auto"), federation={"rounds": 8, "cohort": 1.0}),
    "auto under a backdoor": case(attacked("backdoor", "auto"), EPOCH, federation={"rounds": 6}),
    "flag under ipm": case(attacked("ipm", "flag")),
    "fltrust under a backdoor": case(attacked("backdoor", {"name": "fltrust", "root_samples": 40})),
    "gossip with faults": case(
        GOSSIP, attacked("sign_flip", "median"), gossip={"topology": "complete"}, faults={"loss": 0.2, "churn": 0.1}
    ),
    "variance correction": case(GOSSIP, aggregation={"wrappers": ["variance_correction"]}, model={"init": "xavier"}),
    "asynchronous gossip": case(GOSSIP, EVENTS, virtual_time={"delay": [0, 3]}),
    "spsa": case(SPSA),
    "spsa in gossip": case(SPSA, GOSSIP),
    "ggeur": case(
        data={"partition": {"name": "label_skew", "beta": 0.1}},
        model={"name": "logistic"},
        training={"wrappers": [{"name": "ggeur", "target": 30, "penalty": 0.03}]},
    ),
    "fedsyn": case(GAN, training={"method": {"name": "fedsyn", **BRIEF_EVALUATION}}),
    "servergen": case(GAN, training={"method": {"name": "servergen", **BRIEF_EVALUATION}}),
    "client-level privacy": case(PRIVATE),
    "sample-level privacy": case(PRIVATE, privacy={"unit": "sample"}),
    "power_sgd": case(training={"compression": "power_sgd"}),
    "top_k in gossip": case(GOSSIP, training={"compression": "top_k"}),
    "exact diffusion": case(GOSSIP, training={"method": "exact_diffusion"}),
    "table": case(
        data={"dataset": patients(client="hospital"), "partition": "natural", "clients": 6, "standardise": True},
        model={"name": "logistic", "metrics": ["accuracy", "auc", "balanced_accuracy"]},
        federation={"cohort": 1.0},
    ),
    "regression": case(
        data={"dataset": patients(label="pressure", kind="numbers"), "partition": "iid", "standardise": True},
        model={"loss": "mean_squared_error", "metrics": ["r_squared"]},
    ),
    "custom data, model, loss and metric": case(
        custom("points"),
        model={
            "name": "release_components:Residual",
            "loss": "release_components:focal_loss",
            "metrics": ["accuracy", "release_components:top_two"],
        },
    ),
    "custom data with a random transform": case(custom("NoisyImages", augment=["flip"])),
    "custom training loop": case(training={"fit": "release_components:fit"}),
    "custom client and server": case(
        training={"fit": "release_components:fit_and_send", "server": "release_components:server"}
    ),
    "compute_loss": case(
        custom("records"),
        model={"name": "release_components:Residual"},
        training={"compute_loss": "release_components:compute_loss", "optimizer": "torch.optim:AdamW"},
    ),
    "cnn with batch normalisation": case(
        data={"augment": [{"name": "crop", "padding": 1}]}, model={"name": "release_components:cnn"}
    ),
    "transformer": case(
        custom("sequences"),
        model={"name": "gpt", "width": 8, "layers": 1, "heads": 2, "loss": "token_cross_entropy"}
        | {"metrics": ["token_accuracy"]},
        training={"optimizer": "adamw"},
    ),
    "lora": case(model={"trained": {"name": "lora", "rank": 2}}),
}


def run_case(name, folder):
    """Return the hashes and the final metrics of an experiment, or the traceback of its error."""
    from fedgen import Experiment, run
    from fedgen.federation import Federation

    try:
        experiment = Experiment(**CASES[name])
        if hasattr(experiment.data, "standardise_targets"):  # which the release lacks
            experiment = experiment.replace(data={"standardise_targets": False})
        if Federation(experiment).engine == "native":  # which the release never chooses
            experiment = experiment.replace(training={"engine": "stacked"})
        result = run(experiment, folder)
    except Exception:
        return {"error": traceback.format_exc()}
    return {"hashes": [result.sha256, result.client_sha256], "metrics": dict(result.metrics)}


def main(code, out, names):
    results = {name: run_case(name, out / name) for name in names or CASES}
    # An editable installation would supply any module that the folder lacks.
    files = [Path(module.__file__) for name, module in sys.modules.copy().items() if name.split(".")[0] == "fedgen"]
    foreign = [file for file in files if not file.resolve().is_relative_to(code.resolve())]
    assert files
    assert not foreign, f"imported from outside {code}: {foreign}"
    (out / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
