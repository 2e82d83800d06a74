"""The experiments of tests/server/run/test_one_hash.py: one or more for every feature that keeps state or draws."""

from dataclasses import dataclass
from itertools import product

import networkx as nx

from fedgen import Experiment, registry
from fedgen.machine.native.library import missing

DEFAULT = object()
"""Removes a key of `BASE["training"]`."""

BASE = {
    "experiment": {"seed": 3},
    "data": {"clients": 12},
    "model": {},
    "training": {"steps": 2, "batch_size": 8, "block": 3},
    "federation": {"rounds": 4, "cohort": 8, "evaluate_every": 2},
    "aggregation": {"slice": 64},
    "tracking": {"report": False},
}


@dataclass(frozen=True)
class Case:
    """An experiment, and the backends on which CI runs it. The release test runs it on the others.

    "collective" adds Ray with that transport.
    """

    layers: tuple[dict, ...]
    in_ci: str

    def experiment(self):
        """Merge the layers of tables into `BASE`, with a checkpoint after half of the rounds."""
        tables = {}
        for layer in (BASE, *self.layers):
            tables |= {name: tables.get(name, {}) | keys for name, keys in layer.items()}
        tables["training"] = {key: value for key, value in tables["training"].items() if value is not DEFAULT}
        if "name" not in tables["model"]:
            tables["model"] = {"hidden": [8], **tables["model"]}
        if tables["federation"].get("mode") == "gossip":
            del tables["federation"]["cohort"]
        runtime = {"backend": "serial", "checkpoint_every": tables["federation"]["rounds"] // 2}
        return Experiment(**tables, runtime=runtime)


def case(*layers, in_ci="serial", **tables):
    return Case((*layers, tables), in_ci)


def attacked(attack, **more):
    attack = {"name": attack} if isinstance(attack, str) else attack
    return {"byzantine": {"attack": attack, "clients": 2, **more}}


def rule(name, *wrappers, f=1):
    return {"aggregation": {"rule": name, "wrappers": list(wrappers), "f": f}}


MOMENTUM = {"name": "sgd", "momentum": 0.5}
KEPT = {"training": {"optimizer": MOMENTUM, "keep_optimizer": True}, "federation": {"server_optimizer": MOMENTUM}}
GOSSIP = {"federation": {"mode": "gossip"}, "training": {"optimizer": MOMENTUM, "block": 5}}
DIFFUSION = {
    "federation": {"mode": "gossip"},
    "training": {"method": {"name": "exact_diffusion", "warmup": 0}, "block": 5},
}
EVENTS = {"federation": {"mode": "gossip", "rounds": 20, "evaluate_every": 10}, "gossip": {"clock": "events"}}
CORRECTED = {"aggregation": {"wrappers": ["variance_correction"]}}
BATCH_NORM = {"model": {"norm": "batch"}}
SPSA = {"training": {"method": "spsa", "steps": None, "block": 3}}
EVERYONE = {"federation": {"cohort": 1.0, "rounds": 12, "evaluate_every": 6}}
SEARCHED_ALIE = {"name": "alie", "optimize": True}
REMEMBERING = {"name": "free_rider", "noise": 0.01}

RULES = {
    **{
        f"{name} under {attack}": case(KEPT, rule(name), attacked(attack), in_ci=in_ci)
        for name, attack, in_ci in (
            ("mean", "none", "serial ray"),
            ("mean", "sign_flip", ""),
            ("mean", "ipm", ""),
            ("median", "none", ""),
            ("median", "sign_flip", "serial ray"),
            ("median", "ipm", ""),
            ("trimmed_mean", "none", ""),
            ("trimmed_mean", "sign_flip", ""),
            ("trimmed_mean", "ipm", ""),
            ("krum", "forged", ""),
        )
    },
    "krum under searched alie": case(KEPT, rule("krum"), attacked(SEARCHED_ALIE), in_ci="ray"),
    "krum under an attack with a memory": case(KEPT, rule("krum"), attacked(REMEMBERING), in_ci=""),
    "auto": case(rule("auto", f=2), attacked({"name": "sign_flip", "scale": 3.0}), EVERYONE),
    "rare_inputs": case(
        rule("auto", {"name": "rare_inputs", "threshold": 1.5}, f=2),
        attacked("neuron_backdoor"),
        in_ci="ray collective",
    ),
    "rare_inputs in gossip": case(
        rule("median", {"name": "rare_inputs", "threshold": 1.5}),
        attacked("diluted_backdoor"),
        federation={"mode": "gossip"},
        gossip={"topology": "complete"},
        in_ci="",
    ),
    "fldetector": case(rule({"name": "fldetector", "start": 3, "window": 2}, f=2), attacked("gaussian"), EVERYONE),
    "learned weights under gradient ascent": case(
        rule("learned_weights", f=2),
        attacked("gradient_ascent"),
        federation={"cohort": 1.0},
        model={"norm": "batch", "dropout": 0.2},
        in_ci="serial ray collective",
    ),
    "learned weights of a sampled cohort": case(rule("learned_weights"), attacked(SEARCHED_ALIE), in_ci=""),
    "gradient ascent in gossip": case(GOSSIP, rule("median"), attacked("gradient_ascent"), in_ci="ray"),
    "attack on the updates of peers": case(GOSSIP, attacked("poisoned_fl", acts_on="update"), in_ci="ray"),
    "gradient ascent on each inbox": case(
        EVENTS, rule("median"), attacked("gradient_ascent", per_neighbour=True), in_ci=""
    ),
    "root update": case(rule({"name": "fltrust", "root_samples": 40}, "arc"), attacked(SEARCHED_ALIE)),
}

ATTACKS = {
    "-".join(["redrawn", attack["name"], *list(attack)[1:]]): case(KEPT, rule("median"), attacked(attack, redraw=True))
    for attack in (
        *({"name": name} for name in registry.members("attack")),
        SEARCHED_ALIE,
        {"name": "ipm", "optimize": True},
    )
}

SCHEDULED = {"training": {"keep_optimizer": True, "schedule": {"name": "cosine", "rounds": 10}, "block": 5}}
OPTIMIZERS = {"sgd": "sgd", "nesterov": MOMENTUM | {"nesterov": True}, "adam": {"name": "adam", "lr": 0.01}}
SCHEDULED_SERVER = MOMENTUM | {"weight_decay": 0.01, "schedule": {"name": "step", "every": 2, "decay": 0.5}}
ENGINES = [name for name in registry.members("engine") if name != "native" or not missing()]
PERSONAL = {"data": {"partition": "iid", "client_test": 0.2}, "model": {"norm": "layer"}}

TRAINING = {
    **{
        f"{method} with {name} on {engine}": case(
            SCHEDULED, training={"method": method, "optimizer": OPTIMIZERS[name], "engine": engine}
        )
        for (method, name), engine in product([*product(["sgd"], OPTIMIZERS), ("scaffold", "sgd")], ENGINES)
    },
    "scheduled server": case(federation={"server_optimizer": SCHEDULED_SERVER}),
    "worker momentum": case(
        SCHEDULED, training={"wrappers": ["worker_momentum"], "proximal": 0.1, "clip_norm": 1.0}, in_ci="serial ray"
    ),
    **{
        method: case(PERSONAL, rule("median", f=2), attacked("garbage"), training={"method": method})
        for method in ("fednova", "feddyn", "ditto", "fedrep")
    },
    "local": case(PERSONAL, training={"method": "local"}),
    "fedbn": case(PERSONAL, BATCH_NORM, rule("median", f=2), attacked("garbage"), training={"method": "fedbn"}),
    "unlearning": case(
        data={"validation": 0.2}, aggregation={"unlearning_samples": 100}, federation={"rounds": 2}, in_ci="processes"
    ),
}

PEERS = {
    "gossip": case(GOSSIP),
    "gossip, weighted": case(GOSSIP, aggregation={"weights": "samples"}),
    "gossip, median": case(GOSSIP, rule("median"), attacked("ipm")),
    "gossip, memories": case(GOSSIP, rule("centred_clipping", f=0), attacked(REMEMBERING, redraw=True)),
    "gossip, corrected": case(GOSSIP, CORRECTED, in_ci="serial ray"),
    "gossip, corrected median": case(GOSSIP, rule("median", "nnm", "variance_correction", f=0)),
    "gossip, lossy": case(GOSSIP, CORRECTED, faults={"loss": 0.3, "churn": 0.1, "away": 2}),
    "gossip, epidemic": case(GOSSIP, gossip={"topology": "epidemic", "protocol": "push_pull"}),
    "exact diffusion": case(DIFFUSION, in_ci="serial processes ray"),
    "exact diffusion, robust and lossy": case(
        DIFFUSION, rule("auto", "variance_correction", f=1), faults={"loss": 0.2, "churn": 0.1, "away": 2}
    ),
    "gossip, given mixing": case(GOSSIP, gossip={"topology": nx.wheel_graph(12), "mixing": "average"}),
    "gossip, forged": case(GOSSIP, attacked("forged")),
}

PROTOCOLS = {
    "push": {},
    "pull": {"gossip": {"protocol": "pull"}, "virtual_time": {"delay": [0, 3], "training_ticks": [2, 5]}},
    "push_pull": {
        "gossip": {"protocol": "push_pull"},
        "virtual_time": {"delay": [1, 6], "training_ticks": [1, 4]},
        "faults": {"loss": 0.2},
    },
    "epidemic": {
        "gossip": {"topology": "epidemic"},
        "virtual_time": {"inbox": 0.5, "training_ticks": [1, 9]},
        "faults": {"churn": 0.02, "away": 7},
    },
}
TICKS_IN_CI = {("push", "corrected"): "ray", ("push_pull", "median"): "serial"}
TICKS = {
    f"ticks, {protocol}, {name}": case(
        GOSSIP, EVENTS, PROTOCOLS[protocol], merge, attacked("sign_flip"), in_ci=TICKS_IN_CI.get((protocol, name), "")
    )
    for protocol, (name, merge) in product(PROTOCOLS, {"corrected": CORRECTED, "median": rule("median")}.items())
}

LOSSY = {"faults": {"loss": 0.2, "churn": 0.2, "away": 1}}
DELAYED = {"virtual_time": {"delay": [0, 5]}, "faults": {"churn": 0.05, "away": 3}}
DELTA_SUM = {"name": "delta_sum", "scale": 0.5}, "variance_correction"
DELTAS = {
    "delta sum": case(GOSSIP, LOSSY, rule("mean", *DELTA_SUM, f=0)),
    "delta sum, median": case(GOSSIP, LOSSY, rule("median", *DELTA_SUM, f=0), in_ci=""),
    "delta sum in ticks": case(EVENTS, DELAYED, rule("mean", *DELTA_SUM, f=0), in_ci=""),
    "delta sum in ticks, median": case(EVENTS, DELAYED, rule("median", *DELTA_SUM, f=0)),
}

COMPRESSION = {
    "power_sgd": case(
        attacked("alie"), training={"compression": "power_sgd", "method": "scaffold"}, in_ci="processes ray"
    ),
    "qsgd": case(BATCH_NORM, training={"compression": "qsgd", "method": "fedbn"}, in_ci="processes"),
    "random_k in gossip": case(
        GOSSIP,
        attacked("ipm"),
        training={"compression": "random_k"},
        aggregation={"wrappers": ["delta_sum"]},
        faults={"loss": 0.2, "late": 0.2, "churn": 0.1, "away": 1},
        in_ci="processes",
    ),
    "sign in ticks": case(
        EVENTS,
        federation={"rounds": 4},
        training={"compression": "sign"},
        virtual_time={"training_ticks": [1, 2], "delay": [0, 1], "inbox": 0.5},
        in_ci="processes",
    ),
}

SLOW_DEVICES = {
    "federation": {"rounds": 8, "cohort": 4},
    "model": {"hidden": [4]},
    "training": {"steps": 1},
    "virtual_time": {
        "step_s": "log_normal",
        "uplink_mbps": {"name": "uniform", "low": 0.01, "high": 0.1},
        "availability": 0.7,
        "availability_period_s": 9.0,
    },
    "faults": {"dropout": 0.15},
}
DEADLINE = {"virtual_time": {"deadline_s": 3.0}}


def timed(*layers, in_ci="processes", **tables):
    return case(SLOW_DEVICES, *layers, in_ci=in_ci, **tables)


CLOCKS = {
    "timed oort": timed(DEADLINE, federation={"selection": "oort", "over_selection": 0.5}),
    "timed spsa": timed(SPSA, federation={"over_selection": 0.5}),
    "timed buffer": timed(
        federation={"buffer": 1, "concurrency": 6, "selection": "power_of_choice"},
        training={"method": "scaffold", "compression": "power_sgd"},
    ),
    "timed buffer under alie": timed(
        BATCH_NORM,
        rule("fltrust"),
        attacked("alie"),
        federation={"buffer": 4, "concurrency": 8, "server_optimizer": "adam"},
        training={"method": "fedbn", "compression": "top_k"},
    ),
    "timed gossip": timed(DEADLINE, federation={"mode": "gossip"}, training={"compression": "sign"}),
    "timed flooding": timed(SPSA, federation={"mode": "gossip"}),
    "timed ticks": timed(federation={"mode": "gossip"}, gossip={"clock": "events"}, virtual_time={"inbox": 0.3}),
}


def ggeur(**parameters):
    return {
        "data": {"clients": 8, "partition": {"name": "label_skew", "beta": 0.1}},
        "training": {"wrappers": [{"name": "ggeur", "target": 30, "start": "none", **parameters}]},
        "federation": {"cohort": 5},
    }


RING = {"federation": {"mode": "gossip"}, "gossip": {"topology": "ring"}}
GGEUR = {
    "ggeur, summed": case(ggeur(start="lda"), model={"name": "logistic"}, in_ci="serial ray"),
    "ggeur, gathered": case(ggeur(prototypes=4, precision="float16", mode="paper")),
    "ggeur, gathered under ipm": case(
        ggeur(prototypes=4, precision="float16", mode="code"), rule("median"), attacked("ipm"), in_ci="ray"
    ),
    "ggeur, bounded, flag": case(ggeur(pooling="bounded", minimum_count=1), rule("flag"), attacked("ipm")),
    "ggeur, trimmed mean": case(
        ggeur(), rule("trimmed_mean"), attacked("ipm"), federation={"server_optimizer": "adam"}
    ),
    "ggeur, client effects": case(ggeur(client_effects=True, start="ridge"), model={"name": "logistic"}, in_ci=""),
    "ggeur, own encoder": case(ggeur(), data={"encoder": "dcgan:plain_encoder"}, in_ci=""),
    "ggeur in gossip": case(ggeur(mode="code", minimum_count=1), RING),
    "ggeur in ticks": case(
        ggeur(minimum_count=1), RING, gossip={"clock": "events"}, virtual_time={"training_ticks": [1, 1]}
    ),
}


def gan(networks, method, **parameters):
    return {
        "data": {"clients": 6},
        "model": {"name": "gan", "networks": networks, "latent": 8, "augment": ["translate"]},
        "training": {"method": {"name": method, "classifiers": ["knn"], "judged": 50, **parameters}, "block": 2},
        "federation": {"cohort": 5, "evaluate_every": 4},
    }


MLP, GAUSSIAN = {"name": "mlp", "hidden": [16]}, {"name": "gaussian_residual", "channels": 4}
CLIPPED = rule("centred_clipping"), attacked("ipm")
GENERATORS = {
    "fedsyn": case(gan(MLP, "fedsyn"), *CLIPPED, in_ci="ray"),
    "fedsyn, shared generator": case(gan(MLP, "fedsyn", sync="generator"), *CLIPPED, in_ci=""),
    "fedsyn, shared discriminator": case(gan(MLP, "fedsyn", sync="discriminator"), *CLIPPED, in_ci=""),
    "servergen": case(gan(MLP, "servergen"), *CLIPPED, in_ci="ray"),
    "servergen, absent clients": case(gan(MLP, "servergen", keep=0.5), federation={"cohort": 2}),
    "fedsyn, BatchNorm": case(gan("dcgan:Dcgan", "fedsyn", noise=1e-3), rule("median")),
    "fedsyn, plain WGAN-GP": case(
        gan("mlp", "fedsyn", discriminator_steps=2, generator_lr=0.002),
        model={"generator": "dcgan:plain_generator", "discriminator": "dcgan:plain_critic", "objective": "wgan_gp"},
        training={"optimizer": {"name": "torch.optim:RMSprop", "lr": 0.001}},
        in_ci="",
    ),
    "fedsyn, local BatchNorm": case(gan("dcgan:Dcgan", "fedsyn", sync="generator"), in_ci=""),
    "fedsyn in gossip, BatchNorm": case(gan("dcgan:Dcgan", "fedsyn"), RING, in_ci=""),
    "servergen, BatchNorm": case(gan("dcgan:Dcgan", "servergen", keep=0.5)),
    "fedsyn, local Gaussian start": case(gan(GAUSSIAN, "fedsyn", sync="discriminator"), federation={"rounds": 2}),
    "fedsyn, LoRA": case(gan(GAUSSIAN, "fedsyn"), model={"trained": "lora"}, federation={"rounds": 2}),
    "fedsyn, Gaussian start": case(gan(GAUSSIAN, "fedsyn"), federation={"rounds": 2}, in_ci=""),
    "servergen, Gaussian start": case(gan(GAUSSIAN, "servergen"), federation={"rounds": 2}),
    "fedsyn in gossip, Gaussian start": case(gan(GAUSSIAN, "fedsyn"), RING, federation={"rounds": 2}),
    "fedsyn, robust Gaussian start": case(
        gan(GAUSSIAN, "fedsyn"), *CLIPPED, federation={"rounds": 2}, in_ci="collective"
    ),
    "fedsyn in gossip, robust Gaussian start": case(
        gan(GAUSSIAN, "fedsyn"), RING, rule("median", f=0), federation={"rounds": 2}, in_ci="collective"
    ),
}

SHARED = {"training": {**SPSA["training"], "method": {"name": "spsa", "shared": True, "samples": 80}}}
"""With so many directions, the clients' rows stay with the workers."""
SHARED_DIRECTIONS = {
    "shared spsa": case(
        SHARED, rule("flag", "history"), attacked("alie"), faults={"loss": 0.1}, in_ci="ray collective"
    ),
    "shared spsa in gossip": case(
        SHARED,
        LOSSY,
        rule("flag"),
        attacked("alie", per_neighbour=True),
        federation={"mode": "gossip"},
        in_ci="collective",
    ),
}

FIT = {"training": {"fit": "random_user_code:noisy_fit"}}
SERVER = {"name": "random_user_code:noisy_server"}
ALGORITHM = {"training": {"fit": "random_user_code:sending_fit", "server": SERVER}, "data": {"client_test": 0.2}}
FLOWER = {"name": "flower", "app": "random_user_code:noisy_app"}
APP = {"training": {"method": FLOWER, "steps": DEFAULT, "batch_size": DEFAULT}}
TASK = {
    "data": {"dataset": "own_task:noisy_sites", "collate": "own_task:collate"},
    "model": {"name": "own_task:Net", "metrics": ["auc"]},
    "training": {"compute_loss": "own_task:noisy_loss"},
}
USER_CODE = {
    "own fit": case(FIT, in_ci="processes"),
    "own fit in gossip": case(FIT, federation={"mode": "gossip"}),
    "own algorithm": case(ALGORITHM, in_ci="processes ray collective"),
    "own algorithm under attack": case(ALGORITHM, rule("median"), attacked("alie"), in_ci=""),
    "own algorithm with a buffer": timed(ALGORITHM, federation={"buffer": 3, "concurrency": 6}, in_ci=""),
    "own algorithm without weights": case(
        ALGORITHM, training={"server": {**SERVER, "moves": False}, "send_weights": False}, in_ci="collective"
    ),
    "own transform": case(
        data={"augment": [{"name": "crop", "padding": 1}, "flip", "random_user_code:noisy_image"]}, in_ci="processes"
    ),
    "foolsgold": case(rule("foolsgold"), in_ci="processes"),
    "optimised trigger": case(
        attacked({"name": "backdoor", "pattern": "optimized", "trigger_steps": 4, "lr": 0.05, "epochs": 1}),
        in_ci="processes",
    ),
    "own data set, poisoned": case(
        attacked("backdoor"),
        data={"dataset": "random_user_code:NoisyImages", "partition": "iid", "client_test": 0.2},
        in_ci="processes",
    ),
    "own task": case(TASK, data={"client_test": 0.2}, in_ci="processes collective"),
    "own task in gossip": case(TASK, federation={"mode": "gossip"}),
    "own changing state": case(
        rule("median"), model={"name": "random_user_code:NoisyTeacher", "local_tensors": ["drift"]}, in_ci="processes"
    ),
    "Flower client": case(APP, in_ci="processes"),
    "Flower client in gossip": case(APP, RING, in_ci="processes"),
}

CASES = RULES | ATTACKS | TRAINING | PEERS | TICKS | DELTAS | COMPRESSION | CLOCKS | GGEUR | GENERATORS
CASES |= SHARED_DIRECTIONS | USER_CODE
