"""Computes the loss gradients that a rule or an attack needs, as tasks of workers, which have the samples and GPUs."""

from dataclasses import dataclass

from torch import Tensor
from torch.nn.functional import pad

from fedgen.clients.cohort import BlockClients
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.machine.device import on_host
from fedgen.parameters import Tensors, canonical
from fedgen.server.formatting import round_name
from fedgen.server.pools.pool import results_or_raise
from fedgen.server.rounds.session import Session
from fedgen.training.loss_gradient import loss_gradient


def root_gradient(session: Session, start: Tensor, update: Tensor) -> Tensor:
    """Implement `Context.loss_gradient` for the global model start[d]."""
    federation = session.federation
    server = BlockClients(federation.server_as_client, {})
    request = _GradientRequest(server, session.run_state.round, federation.rule.root_samples)
    (gradient,) = _compute_on_workers(session, [request], {"model": start + update.to(start)}, "the server")
    return pad(gradient, (0, len(update) - len(gradient))).to(update.device)


def attacker_gradients(session: Session, broadcast: Broadcast, senders: Tensor) -> dict[int, Tensor]:
    """Return client -> gradient [p] on the host, for the attackers among senders[n], if the attack uses gradients.

    Each is taken at the global model, or in gossip at the attacker's own. Setup exchanges have none.
    """
    federation = session.federation
    round = session.run_state.round
    sample_count = federation.attack.gradient_samples
    if not sample_count or broadcast.phase != "train":
        return {}
    attackers = senders[federation.byzantine_among(senders, round)].unique()
    if not len(attackers):
        return {}
    if federation.experiment.merges_models:  # each peer has its own model
        storage = session.peer_storage
        models = storage.to_rows(storage.convert(broadcast.start), attackers).collect()
        shared: Tensors = {}
        blocks = [
            BlockClients(attacker, {}, {"model": model.clone()})
            for attacker, model in zip(attackers.split(1), models, strict=True)
        ]
    else:
        shared = {"model": broadcast.start}
        blocks = [BlockClients(attacker, {}) for attacker in attackers.split(1)]
    requests = [_GradientRequest(block, round, sample_count) for block in blocks]
    return dict(zip(attackers.tolist(), _compute_on_workers(session, requests, shared, "an attacker"), strict=True))


@dataclass(frozen=True)
class _GradientRequest:
    """A request for the gradient on up to `sample_count` samples of one client."""

    client: BlockClients
    round: int
    sample_count: int


def _compute_on_workers(session: Session, requests: list[_GradientRequest], shared: Tensors, who: str) -> list[Tensor]:
    results = session.pool.map(_compute_gradient, requests, shared)
    failure = f"{round_name(session.run_state.round)}: {who} could not compute the gradient of its loss"
    return [canonical(on_host(gradient)) for gradient in results_or_raise(results, failure)]


def _compute_gradient(federation: Federation, shared: Tensors, request: _GradientRequest) -> Tensor:
    model = (request.client.state or shared)["model"]
    block = federation.block(request.client.clients, canonical(model), {}, request.round)
    with federation.seeded("method", "loss_gradient", block), federation.guard_frozen():
        return on_host(loss_gradient(federation.learner.trainer, block, request.sample_count))
