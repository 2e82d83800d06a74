"""Server, FedBuff and gossip rounds in plain NumPy, written from the manual and the papers, without fedgen's code.

The model is softmax regression with 4 inputs and 3 classes. Every batch has the gradient of all of a client's samples.
A `case` holds the settings (`drawn_rounds.py`). A `script` says for each round what chance has decided, such as who
takes part. docs/reference/rounds.md states the details that the papers leave open.
"""

import math
from dataclasses import dataclass, field

import numpy as np

WEIGHTS, SIZE = 12, 15
"""The number of values in the weight matrix, and in the whole model."""

TOP_FRACTION = 0.4
WORKER_BETA = 0.7
SERVER_BETA, SERVER_TAU = 0.6, 0.1
FEDDYN_ALPHA = 0.1
DIFFUSION_DECAY, DIFFUSION_GAIN = 0.9, 0.5
OMNISCIENT = ("ipm", "alie")


# Local training


def gradient_of(model, x, y):
    logits = x @ model[:WEIGHTS].reshape(3, 4).T + model[WEIGHTS:]
    probabilities = np.exp(logits - logits.max(1, keepdims=True))
    probabilities /= probabilities.sum(1, keepdims=True)
    errors = (probabilities - np.eye(3)[y]) / len(y)
    return np.concatenate([(errors.T @ x).ravel(), errors.sum(0)])


def restarts(round):
    """A schedule whose rate jumps up again."""
    return 0.5 ** (round % 3)


def rate_factor(schedule, round, rounds):
    cosine = (1 + math.cos(math.pi * round / rounds)) / 2
    return {"constant": 1, "exponential": 0.8**round, "cosine": cosine, "restarts": restarts(round)}[schedule]


def rate_of(case, round):
    return case.lr * rate_factor(case.schedule, round, case.rounds)


def steps_of(case, client):
    return case.epochs * math.ceil(len(case.data[client][1]) / case.batch_size)


def train(case, client, round, start, state, correction=0.0, regularisation=0.0):
    """Return the client's update, and change its state."""
    x, y = case.data[client]
    if case.attack == "label_flip" and attacks(case, client, round):
        y = 2 - y
    model = start
    velocity = state.get("velocity", 0) if case.keep_optimizer else 0
    for _ in range(steps_of(case, client)):
        gradient = gradient_of(model, x, y) + correction + (case.proximal + regularisation) * (model - start)
        if case.clip_norm:
            gradient *= case.clip_norm / max(np.linalg.norm(gradient), case.clip_norm)
        velocity = case.momentum * velocity + gradient + case.weight_decay * model
        model = model - rate_of(case, round) * velocity
    state["velocity"] = velocity
    return model - start


def apply_worker_momentum(case, state, update):
    """Return the moving average of a client's updates, with Adam's bias correction."""
    if not case.worker_momentum:
        return update
    state["count"] = state.get("count", 0) + 1
    state["average"] = WORKER_BETA * state.get("average", 0) + (1 - WORKER_BETA) * update
    return state["average"] / (1 - WORKER_BETA ** state["count"])


# Messages, attacks and rules


def compress(case, values):
    if len(values) > SIZE:  # an update and a control variate
        return np.concatenate([compress(case, part) for part in np.split(values, [SIZE])])
    if case.compression == "top_k":
        smallest_kept = np.sort(abs(values))[-round(TOP_FRACTION * SIZE)]
        return values * (abs(values) >= smallest_kept)
    if case.compression == "sign":
        return np.concatenate([np.where(part < 0, -1, 1) * abs(part).mean() for part in np.split(values, [WEIGHTS])])
    return values


def attacks(case, client, round):
    return client in case.byzantine and round >= case.start and (round - case.start) % case.every == 0


def forge(case, own, honest):
    """Return what an attacker sends in place of its own row, given the honest rows that it sees."""
    if case.attack in OMNISCIENT and honest:
        mean = np.mean(honest, 0)
        return -2 * mean if case.attack == "ipm" else mean + np.std(honest, 0)
    return own * {"sign_flip": -1, "scaling": 3, "garbage": np.nan}.get(case.attack, 1)


def admit(case, rows):
    """Return the senders of finite rows, and the f with which the rule runs; None if they are too few."""
    admitted = [sender for sender, row in rows.items() if np.isfinite(row).all()]
    rejected_count = len(rows) - len(admitted)
    f = min(case.f, (len(admitted) - 1) // 2)
    return admitted, f if f >= max(case.f - rejected_count, 0) else None


def client_weights(case):
    by_samples = case.weights == "samples" and case.rule == "mean"
    return np.array([len(y) if by_samples else 1 for _, y in case.data], float)


def aggregate(case, rows, weights, f):
    if case.rule == "median":
        return np.median(rows, 0)
    if case.rule == "trimmed_mean":
        return np.sort(rows, 0)[f : len(rows) - f].mean(0)
    return weights @ rows / weights.sum()


def server_step(case, update, state):
    """Return the step of the server's optimiser, and change its state."""
    lr = case.server_lr * rate_factor(case.server_schedule, state.get("steps", 0), case.rounds)
    state["steps"] = state.get("steps", 0) + 1
    if case.server == "sgd":
        return lr * update
    if case.server in ("momentum", "nesterov"):
        state["first"] = SERVER_BETA * state.get("first", 0) + update
        return lr * (update + SERVER_BETA * state["first"] if case.server == "nesterov" else state["first"])
    beta = 0 if case.server == "adagrad" else 0.9
    state["first"] = beta * state.get("first", 0) + (1 - beta) * update
    second = state.get("second", SERVER_TAU**2)
    state["second"] = {
        "adagrad": second + update**2,
        "adam": 0.99 * second + 0.01 * update**2,
        "yogi": second - 0.01 * update**2 * np.sign(second - update**2),
    }[case.server]
    return lr * state["first"] / (np.sqrt(state["second"]) + SERVER_TAU)


# Rounds with a server


def fednova_normaliser(case, client, round):
    """Return how far a constant gradient of 1 moves the model, divided by the learning rate."""
    shrinkage = rate_of(case, round) * (case.proximal + case.weight_decay)
    length = velocity = 0
    for _ in range(steps_of(case, client)):
        velocity = case.momentum * velocity + 1 - shrinkage * length
        length += velocity
    return length


def sends_control_change(case):
    """Return whether SCAFFOLD's clients send the change of their control variate, rather than its value."""
    return case.method == "scaffold" and case.rule == "mean" and (case.compression == "none" or case.error_feedback)


def honest_row(case, client, round, model, server_control, state):
    """Return what an honest client sends before compression: its update, and what its method appends."""
    control = state.get("control", np.zeros(SIZE))
    appended = []
    if case.method == "scaffold":
        update = train(case, client, round, model, state, server_control - control)
        state["control"] = control - server_control - update / (steps_of(case, client) * rate_of(case, round))
        appended = state["control"] - control if sends_control_change(case) else state["control"]
    elif case.method == "feddyn":
        update = train(case, client, round, model, state, -control, FEDDYN_ALPHA)
        state["control"] = control - FEDDYN_ALPHA * update
        appended = [] if case.rule == "mean" else state["control"]
    else:
        update = train(case, client, round, model, state)
    if case.method == "fednova":
        appended = [fednova_normaliser(case, client, round)]
        update = update / appended[0]
    return np.concatenate([apply_worker_momentum(case, state, update), appended])


def received_rows(case, round, answers, versions, states):
    """Return {client: row} after attacks, compression and the staleness factor."""
    alterable = slice(SIZE if case.method == "fednova" else None)
    rows = {}
    for client, version in answers.items():
        state = states[client]
        row = rows[client] = honest_row(case, client, version, *versions[version], state)
        if attacks(case, client, version):
            row[alterable] = forge(case, row[alterable], honest=[])
        wanted = row[alterable] + (state.get("error", 0) if case.error_feedback else 0)
        row[alterable] = compress(case, wanted)
        state["error"] = wanted - row[alterable]
        if sends_control_change(case):
            state["control"] = state["control"] - state["error"][SIZE:]
            state["error"][SIZE:] = 0
        row[:SIZE] *= (1 + round - version) ** -case.staleness_exponent
    honest = [row[alterable] for client, row in rows.items() if not attacks(case, client, round)]
    for client, row in rows.items():
        if case.attack in OMNISCIENT and honest and attacks(case, client, round):
            row[alterable] = compress(case, forge(case, row[alterable], honest))
    return rows


def run_server(case, script):
    """Return the final model. A round of the script maps each client that answers to the round of its model."""
    model, control = case.initial[0], np.zeros(SIZE)
    weights = client_weights(case)
    optimiser_state, client_states, versions = {}, {}, []
    for round, answers in enumerate(script):
        versions.append((model, control))
        new_states = {client: dict(client_states.get(client, {})) for client in answers}
        rows = received_rows(case, round, answers, versions, new_states)
        admitted, f = admit(case, rows)
        if f is None or len(admitted) < case.min_clients:
            continue
        client_states |= {client: new_states[client] for client in admitted}
        table = np.array([rows[client] for client in admitted])
        update, appended = np.split(aggregate(case, table, weights[admitted], f), [SIZE])
        share = weights[admitted].sum() / weights.sum()
        if case.method == "scaffold":
            control = control + share * (appended if sends_control_change(case) else appended - control)
        elif case.method == "feddyn":
            control = control + share * (-FEDDYN_ALPHA * update if case.rule == "mean" else appended - control)
            update = update - control / FEDDYN_ALPHA
        elif case.method == "fednova":
            update = update * (appended if case.rule == "mean" else np.median(table[:, SIZE]))
        model = model + server_step(case, update, optimiser_state)
    return model


# Gossip


@dataclass
class GossipRound:
    """A round of a script: the peers that are away and that work, and the lost and late (sender, receiver).

    `asked` maps a returning peer to the neighbours that it asks for their models.
    """

    away: set
    working: set
    lost: set
    late: set
    asked: dict


@dataclass
class Peer:
    """A peer with its public copy for compression and the `start` of its round. `moved_back` is its last merge."""

    model: np.ndarray
    public: np.ndarray
    start: np.ndarray | None = None
    drift: np.ndarray | float = 0.0
    moved_back: np.ndarray | None = None
    last_rate: float | None = None
    is_stale: bool = False
    state: dict = field(default_factory=dict)
    optimiser_state: dict = field(default_factory=dict)

    @property
    def is_member(self):
        return self.last_rate is not None and not self.is_stale


def refresh(case, peers, graph, events):
    """Let the returning peers take the median of 2 f + 1 neighbours' models, with their own for missing ones."""
    members = {number for number, peer in enumerate(peers) if peer.is_member}
    returning = {number for number in events.working if peers[number].is_stale}
    assert events.asked.keys() <= returning
    count = 2 * case.f + 1
    for number in returning:
        peer = peers[number]
        available = members & set(graph[number])
        asked = events.asked.get(number, set())
        assert asked <= available
        assert len(asked) == (min(count, len(available)) if len(available) > case.f else 0)
        answers = [peers[other].model for other in asked] + [peer.model] * (count - len(asked))
        peer.model = peer.public = np.median(answers, 0)
        peer.moved_back = None
        peer.is_stale = False


def train_and_publish(case, peers, round, working):
    """Return {peer: the model that its neighbours decode}."""
    rate = rate_of(case, round)
    sent = {}
    for number in sorted(working, key=lambda number: attacks(case, number, round)):  # the attacker is last
        peer = peers[number]
        if peer.moved_back is not None:
            gain = DIFFUSION_GAIN * (0.5 ** (round / case.half_life) if case.half_life else 1)
            peer.drift = DIFFUSION_DECAY * peer.drift + gain * peer.moved_back
        peer.drift = peer.drift * min(1, (peer.last_rate or rate) / rate)
        peer.last_rate = rate
        peer.start = peer.model
        update = train(case, number, round, peer.model, peer.state, peer.drift)
        peer.model = peer.model + apply_worker_momentum(case, peer.state, update)
        model = forge(case, peer.model, [*sent.values()]) if attacks(case, number, round) else peer.model
        sent[number] = peer.public + compress(case, model - peer.public)
        if np.isfinite(sent[number]).all():
            peer.public = sent[number]
    return sent


def merge(case, peer, number, round, inbox):
    """Merge {sender: (model, mixing weight)} into a peer's model."""
    admitted, f = admit(case, {sender: model for sender, (model, _) in inbox.items()})
    change = np.zeros(SIZE)
    if f is not None:
        models, weights = map(np.array, zip(*(inbox[sender] for sender in admitted), strict=True))
        total = weights.sum()
        share = {"uniform": 0.5, "average": total / (total + 1), "metropolis_hastings": min(total, 1)}[case.mixing]
        own = peer.model if attacks(case, number, round) else peer.public
        change = case.consensus_step * share * aggregate(case, models - own, weights, f)
    peer.model = peer.start + server_step(case, peer.model + change - peer.start, peer.optimiser_state)
    if case.method == "exact_diffusion" and round >= case.warmup:
        peer.moved_back = -change / (steps_of(case, number) * rate_of(case, round))


def run_gossip(case, script):
    """Return the peers' final models, and for each round the honest members and the number of merged messages."""
    peers = [Peer(model, public=model) for model in case.initial]
    late, members, message_counts = {}, [], []
    for round, events in enumerate(script):
        graph = case.graphs[round % len(case.graphs)]
        for number in events.away:
            peers[number].is_stale = True
        refresh(case, peers, graph, events)

        arrived, late = late, {}
        for sender, model in train_and_publish(case, peers, round, events.working).items():
            for receiver in graph[sender]:
                weight = client_weights(case)[sender]
                if case.mixing == "metropolis_hastings":
                    weight = 1 / (1 + max(graph.degree[sender], graph.degree[receiver]))
                if (sender, receiver) not in events.lost:
                    destination = late if (sender, receiver) in events.late else arrived
                    destination[sender, receiver] = model, weight

        for number in events.working:
            inbox = {sender: message for (sender, receiver), message in arrived.items() if receiver == number}
            merge(case, peers[number], number, round, inbox)
        message_counts.append(sum(receiver in events.working for _, receiver in arrived))
        members.append([number for number, peer in enumerate(peers) if peer.is_member and number not in case.byzantine])
    return np.array([peer.model for peer in peers]), members, message_counts
