"""Experiments whose traffic is counted on the simulated cluster."""

import numpy as np
from simulated_cluster import COORDINATOR

from fedgen import Experiment, Observer

HIDDEN = 900

MODEL = 4 * (64 * HIDDEN + HIDDEN + 10 * HIDDEN + 10)
"""Bytes of a model with two slices, whose rows have pages of their own."""

CLIENTS = 12

GOSSIP = {"federation": {"mode": "gossip", "cohort": None}}

TICKS = {"federation": {"mode": "gossip", "cohort": None, "rounds": 8}, "gossip": {"clock": "events"}}

SMALL = {"model": {"name": "mlp", "hidden": [8]}, "training": {"block": 5}}

CHURN = {"faults": {"churn": 0.3, "away": 1, "loss": 0.2, "late": 0.2}}

ALIE = {"byzantine": {"attack": "alie", "clients": 2}}

MOMENTUM = {"training": {"optimizer": {"momentum": 0.9}, "keep_optimizer": True}}

CORRECTED = {"aggregation": {"wrappers": ["variance_correction"]}}

DELTA = {"aggregation": {"wrappers": ["delta_sum"]}}

GGEUR = {"model": {"name": "logistic"}, "training": {"wrappers": ["ggeur"]}}

GAN = {"model": {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}}, "data": {"clients": 4}}


def rule(name):
    return {"aggregation": {"rule": name, "f": 1}}


def method(name, **parameters):
    return {"training": {"method": {"name": name, **parameters}}}


def compression(name):
    return {"training": {"compression": name}}


BUFFER = {
    "federation": {"buffer": 6, "concurrency": 10, "cohort": None},
    "virtual_time": {"step_s": "log_normal"},
}

FLOODING = [GOSSIP, method("spsa"), {"training": {"steps": None}}]

TABLE = {
    "mean": [],
    "flag": [rule("flag")],
    "auto": [{"aggregation": {"rule": "auto"}}],
    "gossip": [GOSSIP, CORRECTED],
    "spsa": [method("spsa", hash_every=2), {"training": {"steps": None}}],
}

CASES = {
    **TABLE,
    "mean of unequal clients": [{"data": {"partition": "dirichlet"}, "training": {"steps": None, "epochs": 1}}],
    "local": [method("local")],
    "mean under attack": [{"byzantine": {"attack": "sign_flip", "clients": 2}}],
    "mean with rejected clients": [{"byzantine": {"attack": "garbage", "clients": 5}}, MOMENTUM],
    "median under ALIE": [rule("median"), ALIE],
    "scaffold of a cohort": [method("scaffold"), {"federation": {"cohort": 5}, "training": {"block": 2}}],
    "scaffold of a small cohort": [SMALL, method("scaffold"), {"federation": {"cohort": 5}}],
    "buffer": [BUFFER],
    "buffer with state and a rule": [BUFFER, method("scaffold"), rule("median"), {"training": {"block": 2}}],
    "compressed ALIE": [rule("median"), ALIE, compression("top_k")],
    "krum of a cohort with state": [rule("krum"), MOMENTUM, {"federation": {"cohort": 10}}],
    "flooding": FLOODING,
    "flooding of unequal blocks": [*FLOODING, {"data": {"partition": "dirichlet"}, "training": {"block": 2}}],
    "compressed gossip under ALIE": [GOSSIP, rule("median"), ALIE, compression("sign")],
    "ditto with local tests": [method("ditto"), {"data": {"client_test": 0.2}}],
    "fedsyn": [GAN, method("fedsyn", sync="discriminator", judged=100), {"federation": {"rounds": 2}}],
    "spsa with newcomers": [*TABLE["spsa"], {"data": {"validation": 0.1}, "faults": {"newcomers": [2]}}],
    "gossip with momentum and local tests": [GOSSIP, MOMENTUM, {"data": {"client_test": 0.2, "validation": 0.1}}],
    "gossip with a server optimizer": [GOSSIP, SMALL, {"federation": {"server_optimizer": {"momentum": 0.5}}}],
    "gossip from one seed": [GOSSIP, {"gossip": {"seed_agreement": True}}],
    "gossip under ALIE with churn": [GOSSIP, rule("median"), ALIE, CHURN],
    "gossip with free riders": [GOSSIP, SMALL, DELTA, {"byzantine": {"attack": "free_rider", "clients": 2}}],
    "gossip with attacks on inboxes": [GOSSIP, rule("centred_clipping"), ALIE, {"byzantine": {"per_neighbour": True}}],
    "gossip with forged messages": [GOSSIP, SMALL, CHURN, {"byzantine": {"attack": "forged", "clients": 3}}],
    "gossip after GGEUR's exchange": [GOSSIP, GGEUR],
    "gossip of GANs": [
        GOSSIP,
        GAN,
        method("fedsyn", judged=100),
        {"federation": {"rounds": 1}, "data": {"clients": 2}, "gossip": {"topology": "complete"}},
    ],
    "virtual time with churn": [TICKS, CORRECTED, CHURN],
    "virtual time with delta-sum": [TICKS, DELTA, CHURN, {"byzantine": {"attack": "sign_flip", "clients": 2}}],
}


def experiment(changes, **runtime):
    tables = {
        "data": {"clients": CLIENTS, "partition": "iid"},
        "model": {"name": "mlp", "hidden": [HIDDEN]},
        "training": {"steps": 1, "block": 1},
        "federation": {"rounds": 4, "cohort": 1.0, "evaluate_every": 2},
        "virtual_time": {},
        "runtime": {"backend": "ray", "checkpoint_every": 2, **runtime},
    }
    for change in changes:
        for name, table in change.items():
            tables[name] = table if name == "model" else tables.get(name, {}) | table
    if tables.get("gossip", {}).get("clock") == "events":
        tables["virtual_time"] = {"training_ticks": [1, 3], "delay": [0, 2]}
    tables["tracking"] = {"report": False}
    return Experiment(**{name: {k: v for k, v in table.items() if v is not None} for name, table in tables.items()})


class Links(Observer):
    """The bytes of the second round, in models: on the coordinator's link, and into the busiest node."""

    def __init__(self, clusters):
        self.clusters = clusters
        self.readings = []

    def round(self, record):
        cluster = self.clusters[-1]
        coordinator = cluster.sent_by_coordinator + cluster.received[COORDINATOR]
        self.readings.append(np.array([coordinator, *(cluster.received[node] for node in cluster.nodes)]) / MODEL)

    @property
    def second_round(self):
        coordinator, *nodes = self.readings[1] - self.readings[0]
        return coordinator, max(nodes)
