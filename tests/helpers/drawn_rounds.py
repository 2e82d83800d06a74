"""Draws the settings of small runs for `plain_rounds`, and builds the same experiments for fedgen."""

import random
from functools import partial
from types import SimpleNamespace

import networkx as nx
import numpy as np
import plain_rounds as plain
import torch
from torch.utils.data import TensorDataset

from fedgen import Experiment

CLIENTS, ROUNDS = 8, 6
BYTES_PER_SECOND = 100
"""The bandwidth of the limited link of each client. A model has 60 bytes."""


def draw_case(seed, modes=("star", "star", "buffer", "gossip", "gossip")):
    """Return settings that fedgen accepts together. The mode "events" is asynchronous gossip."""
    generator = random.Random(seed)

    def pick(*values):
        return generator.choice(values)

    case = SimpleNamespace(seed=seed, rounds=ROUNDS, lr=0.1, mode=pick(*modes))
    case.has_peers = case.mode in ("gossip", "events")
    for draw in (_draw_training, _draw_data, _draw_aggregation, _draw_network):
        draw(case, pick)
    return case


def _draw_training(case, pick):
    methods = {"gossip": ("sgd", "sgd", "exact_diffusion"), "events": ("sgd",)}
    case.method = pick(*methods.get(case.mode, ("sgd", "scaffold", "feddyn", "fednova")))
    diffuses = case.method == "exact_diffusion"
    case.batch_size = pick(4, 64)
    case.epochs = pick(1, 3)
    case.block = pick(2, 8)
    case.warmup, case.half_life = pick(0, 2), pick(0, 3)
    case.momentum = 0 if diffuses or case.method == "scaffold" else pick(0, 0, 0.5)
    case.keep_optimizer = bool(case.momentum) and case.method != "fednova" and pick(False, True)
    case.weight_decay = pick(0, 0, 0.05)
    case.clip_norm = pick(None, None, 0.5)
    case.proximal = 0 if case.method == "feddyn" else pick(0, 0, 0.3)
    case.schedule = pick("constant", "cosine", "exponential", "restarts")
    case.compression = "none" if diffuses else pick("none", "none", "top_k", "sign")
    case.consensus_step = 1 if case.compression == "none" else pick(0.2, 0.7)
    case.error_feedback = case.has_peers or pick(True, False)
    case.worker_momentum = not diffuses and pick(False, False, False, True)
    case.server, case.server_lr, case.server_schedule = "sgd", 1.0, "constant"
    if not diffuses and case.method != "feddyn" and pick(True, not case.has_peers, False):
        case.server = pick("sgd", "momentum", "nesterov", "adam", "yogi", "adagrad")
        case.server_lr, case.server_schedule = 0.3, pick("constant", "cosine")


def _draw_data(case, pick):
    numbers = np.random.default_rng(case.seed)
    case.initial = np.tile(numbers.normal(0, 0.3, plain.SIZE).astype(np.float32).astype(float), (CLIENTS, 1))
    case.data = []
    for client, size in enumerate(numbers.integers(3, 14, CLIENTS)):
        x = numbers.normal(size=(size, 4)).astype(np.float32)
        y = (client + numbers.integers(0, 2, size)) % 3
        if size > case.batch_size:  # equal samples make the order of the batches irrelevant
            x, y = x[[0] * size], np.full(size, client % 3)
        case.data.append((x, y))


def _draw_aggregation(case, pick):
    case.rule = pick("mean", "mean", "median", "trimmed_mean")
    case.f = int(case.rule != "mean")
    case.mixing = pick("uniform", "metropolis_hastings", "average") if case.has_peers else "uniform"
    case.weights = pick("samples", "equal") if case.mixing == "uniform" else "equal"
    case.attack = pick("none", pick("none", "sign_flip", "scaling", "garbage", "label_flip", "ipm", "alie"))
    case.byzantine = [] if case.attack == "none" else [pick(*range(CLIENTS))]
    case.start, case.every = pick(0, 0, 2), pick(1, 1, 2)
    case.cohort = pick(4, 6, 8)
    case.buffer = 3 if case.f else pick(1, 3)
    case.min_clients = pick(1, 1, 4) if case.mode == "star" else 1
    case.staleness_exponent = 0 if case.method == "feddyn" else 0.5


def _draw_network(case, pick):
    case.faults = {"dropout": pick(0, 0.3)}
    if case.has_peers:
        case.faults |= {"loss": pick(0, 0.3), "late": pick(0, 0.3)}
    if not (case.mode == "gossip" and case.byzantine):  # the reference does not attack the models that peers pull
        case.faults |= pick({}, {"churn": 0.15, "away": 2}, {"newcomers": [2, 50]})
    case.link = pick("uplink_mbps", "downlink_mbps", None)
    case.has_deadline = case.mode == "star" and pick(False, False, True)
    case.protocol = pick("push", "pull", "push_pull") if case.compression == "none" else "push"
    graph_count = pick(1, 3) if case.compression == "none" else 1
    cubic = nx.circulant_graph(CLIENTS, [1, 4])
    case.graphs = [nx.compose(cubic, nx.gnp_random_graph(CLIENTS, 0.4, case.seed + n)) for n in range(graph_count)]
    case.resumes = pick(False, False, False, True)


def _part(name, **parameters_by_name):
    return {"name": name, **parameters_by_name.get(name, {})}


def _training_table(case):
    diffusion = {
        "decay": plain.DIFFUSION_DECAY,
        "gain": plain.DIFFUSION_GAIN,
        "warmup": case.warmup,
        "half_life": case.half_life,
    }
    feedback = {"error_feedback": case.error_feedback}
    same_names = ("batch_size", "epochs", "proximal", "clip_norm", "keep_optimizer", "block")
    return {
        "method": _part(case.method, exact_diffusion=diffusion),
        "optimizer": {"lr": case.lr, "momentum": case.momentum, "weight_decay": case.weight_decay},
        "schedule": _part(case.schedule, exponential={"decay": 0.8}, restarts={"name": plain.restarts}),
        "compression": _part(case.compression, top_k={"fraction": plain.TOP_FRACTION, **feedback}, sign=feedback),
        "wrappers": [{"name": "worker_momentum", "beta": plain.WORKER_BETA}] if case.worker_momentum else [],
        **{name: getattr(case, name) for name in same_names},
    }


def _federation_table(case):
    table = {"rounds": case.rounds, "evaluate_every": case.rounds}
    if case.server_lr != 1:
        momentum = {"momentum": plain.SERVER_BETA}
        kinds = {"sgd": {}, "momentum": momentum, "nesterov": {**momentum, "nesterov": True}}
        optimizer = kinds.get(case.server, {"name": case.server, "tau": plain.SERVER_TAU})
        table["server_optimizer"] = {**optimizer, "lr": case.server_lr, "schedule": case.server_schedule}
    if case.has_peers:
        return table | {"mode": "gossip"}
    if case.mode == "buffer":
        return table | {
            "buffer": case.buffer,
            "concurrency": case.cohort,
            "staleness_exponent": case.staleness_exponent,
        }
    return table | {"cohort": case.cohort, "min_clients": case.min_clients}


def _graph_in(graphs, round):
    return graphs[round % len(graphs)]


def _gossip_table(case):
    topology = case.graphs[0] if len(case.graphs) == 1 else partial(_graph_in, case.graphs)
    table = {"topology": topology, "mixing": case.mixing, "seed_agreement": True}
    if case.compression != "none":
        table["consensus_step"] = case.consensus_step
    if case.mode == "events":
        table |= {"clock": "events", "protocol": case.protocol}
    return table


def _time_table(case):
    table = {case.link: BYTES_PER_SECOND * 8 / 1e6} if case.link else {}
    if case.mode == "buffer" or case.has_deadline:
        table["step_s"] = "log_normal"
    if case.has_deadline:
        table["deadline_s"] = 1 + 3.0 * case.epochs
    if case.mode == "events":
        table |= {"training_ticks": [1, 2], "delay": [0, 2], "tick_s": 0.4}
    return table


def experiment_of(case):
    model = torch.nn.Linear(4, 3)
    torch.nn.utils.vector_to_parameters(torch.tensor(case.initial[0]).float(), model.parameters())
    clients = [TensorDataset(torch.tensor(x), torch.tensor(y)) for x, y in case.data]
    attack = _part(case.attack, scaling={"scale": 3}, alie={"z": 1})
    byzantine = {"attack": attack, "clients": case.byzantine, "start": case.start, "every": case.every}
    return Experiment(
        experiment={"seed": case.seed},
        data={"train": clients, "test": clients[0], "validation": 0},
        model=model,
        training=_training_table(case),
        federation=_federation_table(case),
        gossip=_gossip_table(case) if case.has_peers else {},
        virtual_time=_time_table(case),
        faults=case.faults,
        aggregation={"rule": case.rule, "f": case.f, "weights": case.weights},
        byzantine=byzantine if case.byzantine else {},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
