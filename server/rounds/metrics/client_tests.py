"""Evaluates each client's model on its local test set, and summarises the clients.

Each of the N clients is scored on up to three kinds of samples, and the kind shows in the name of a metric:

- its local test set, as in "accuracy";
- its validation samples, as in "validation_accuracy";
- samples with a backdoor's trigger, which are common to all clients and measure the attack's success.

The last two are used only if the models are *personalised*, which means adapted to their clients, as by fine-tuning.
The summaries, such as the mean over the clients, cover only the *counted* clients: those that are honest and present.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockClients
from fedgen.clients.evaluate import (
    CLIENT_WEIGHT,
    StateToEvaluate,
    has_own_models,
    measure_clients,
    personalises_models,
    triggered_sets,
)
from fedgen.evaluation.measure import BLOCK
from fedgen.evaluation.metric_names import PERSONALISED, MetricName, Split
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.metric_directions import MEANS_OVER_CLIENTS
from fedgen.server.pools.pool import TaskItems
from fedgen.server.rounds.honest_clients import honest_participants, without_away
from fedgen.server.rounds.metrics.client_report import log_clients
from fedgen.server.rounds.metrics.client_summary import summarise_clients
from fedgen.server.rounds.pending_state import PendingState, client_state_after_commit
from fedgen.server.rounds.session import Session
from fedgen.tracking.record import Metrics
from fedgen.training.personal_model import HAS_PERSONAL, PERSONAL


def evaluate_clients(
    session: Session,
    state: Tensors,
    pending_states: Sequence[PendingState],
    may_be_undefined: bool = False,
    counted: Tensor | None = None,
) -> Metrics:
    """Evaluate a round's result on each local test set, log the values, and summarise the counted clients.

    Args:
        session: The running federation.
        state: The state of the server or of all peers, which is not committed yet.
        pending_states: The client state that the round will commit.
        may_be_undefined: Whether any metric may be missing for a client, as when a site does not answer.
        counted: The clients that the summaries cover. Default: the honest ones that are present.
    """
    federation = session.federation
    round = session.run_state.round
    if counted is None:
        counted = without_away(federation, honest_participants(federation, round), round)

    is_personalised = _is_personalised(session, pending_states)
    with_validation = is_personalised and federation.validates_clients
    with_trigger = is_personalised and not federation.run_info.cross_silo and bool(triggered_sets(federation))

    # 1. The workers evaluate the clients that have something to be scored on.
    test_counts = session.local_test_sizes
    validation_counts = torch.zeros_like(test_counts)
    if with_validation:
        validation_counts = torch.tensor([len(samples) for samples in federation.client_validation])
    if with_trigger:
        blocks = _list_all_blocks(federation)
    else:
        blocks = _group_clients(session, pending_states, test_counts + validation_counts)
    if not blocks:
        return {}
    metrics_by_client = evaluate_blocks(session, state, pending_states, blocks, with_validation, with_trigger)

    # 2. The summaries: of the attack's success, of the test sets, and of the validation samples.
    attack_names = _list_attack_metrics(federation) if with_trigger else []
    on_triggered_samples = {name: metrics_by_client[name] for name in attack_names}
    on_own_samples = {name: values for name, values in metrics_by_client.items() if name not in attack_names}
    metrics = _summarise_attack(on_triggered_samples, counted)
    if test_counts.any():
        metrics |= _log_and_summarise_tests(session, on_own_samples, counted, may_be_undefined)
        if is_personalised:  # report the number of personalised models that were scored
            metrics[PERSONALISED] = float(test_counts[counted].count_nonzero())
    if validation_counts.any():
        metrics |= _summarise_validation(federation, on_own_samples, validation_counts, counted, may_be_undefined)
    return metrics


def _is_personalised(session: Session, pending_states: Sequence[PendingState]) -> bool:
    federation = session.federation
    return (
        _has_fit_set_personal_model(session, pending_states)
        or bool(federation.experiment.model.local_tensors)  # some layers are never shared, as in FedBN
        or personalises_models(federation)  # by a method such as Ditto, `training.personalise` or fine-tuning
    )


def _has_fit_set_personal_model(session: Session, pending_states: Sequence[PendingState]) -> bool:
    """Return whether the user's `training.fit` has assigned `context.personal_model`, in this round or before."""
    in_earlier_round = HAS_PERSONAL in session.run_state.clients.names
    return in_earlier_round or any(HAS_PERSONAL in block.state for block in pending_states)


def _list_attack_metrics(federation: Federation) -> list[str]:
    """Return the names of the metrics on samples with a trigger."""
    names = []
    for number in triggered_sets(federation):
        evaluation = federation.evaluations[number]
        for metric in evaluation.variant_metrics or ():
            names.append(evaluation.report_name(metric))
    return names


def _summarise_attack(metrics_by_client: Tensors, counted: Tensor) -> Metrics:
    """Return the means of the attack's metrics over the counted clients."""
    means: Metrics = {}
    for name, by_client in metrics_by_client.items():
        client_mean_name = str(MetricName.of(name).over("client"))
        means[client_mean_name] = float(by_client[counted].mean()) if len(counted) else None
    return means


def _log_and_summarise_tests(
    session: Session, metrics_by_client: Tensors, counted: Tensor, may_be_undefined: bool
) -> Metrics:
    """Log the test metrics of all clients with a local test set, and return the statistics of the counted ones."""
    test_values, weights = _select_split(metrics_by_client, "test", session.local_test_sizes)
    tested = session.local_test_sizes.nonzero().flatten()
    is_counted = torch.isin(tested, counted)
    log_clients(session, tested, is_counted, test_values)
    return _summarise_selected(session.federation, test_values, weights, tested[is_counted], may_be_undefined)


def _summarise_validation(
    federation: Federation, metrics_by_client: Tensors, sample_counts: Tensor, counted: Tensor, may_be_undefined: bool
) -> Metrics:
    """Return the means of the validation metrics, over the counted clients that have validation samples."""
    validation_values, weights = _select_split(metrics_by_client, "validation", sample_counts)
    validated = counted[sample_counts[counted] > 0]
    statistics = _summarise_selected(federation, validation_values, weights, validated, may_be_undefined)
    means: Metrics = {}
    for name, value in statistics.items():
        metric = MetricName.of(name)
        if metric.statistic in MEANS_OVER_CLIENTS:
            means[str(metric.on("validation"))] = value
    return means


def _select_split(metrics_by_client: Tensors, split: Split, sample_counts: Tensor) -> tuple[Tensors, Tensor]:
    """Return the metrics of one split, without its prefix in their names, and the weights [N] of the clients."""
    selected = {}
    for name, by_client in metrics_by_client.items():
        metric = MetricName.of(name)
        if metric.split == split:
            selected[metric.base] = by_client  # "validation_accuracy" becomes "accuracy"
    weights = selected.pop(CLIENT_WEIGHT, sample_counts)  # `training.batch_weight` may replace the sample counts
    return selected, weights


def _summarise_selected(
    federation: Federation, metrics_by_client: Tensors, weights: Tensor, clients: Tensor, may_be_undefined: bool
) -> Metrics:
    selected = {name: by_client[clients] for name, by_client in metrics_by_client.items()}
    return summarise_clients(federation, selected, weights[clients], may_be_undefined)


def evaluate_blocks(
    session: Session,
    state: Tensors,
    pending_states: Sequence[PendingState],
    blocks: list[Tensor],
    with_validation: bool = False,
    with_trigger: bool = False,
) -> Tensors:
    """Return {metric: float64[N]} of the clients' local test sets, with NaN for clients outside the blocks."""
    federation = session.federation
    needs_all_state = personalises_models(federation) or federation.learner.model.local_statistics
    # None selects all client state. The two names select only `context.personal_model`.
    state_names = None if needs_all_state else (PERSONAL, HAS_PERSONAL)

    def build_inputs(clients: Tensor) -> BlockClients:
        client_state = client_state_after_commit(session, clients, pending_states, state_names)
        return BlockClients(clients, client_state, state=session.select_peer_state(state, clients))

    nodes = [session.node_of(clients) for clients in blocks] if session.pool.remote else []
    items = TaskItems.of_blocks(blocks, build_inputs, nodes)
    next_round = session.run_state.round + 1  # the models are those with which the clients would begin it
    metrics_by_client: Tensors = {}
    evaluated = StateToEvaluate(
        next_round, session.shared_state(state), with_validation=with_validation, with_trigger=with_trigger
    )
    results = session.run_evaluation(measure_clients, items, evaluated)
    for clients, metrics in zip(blocks, results, strict=True):
        for name, value in metrics.items():
            if name not in metrics_by_client:
                metrics_by_client[name] = torch.full((federation.run_info.clients,), torch.nan, dtype=torch.float64)
            metrics_by_client[name][clients] = value
    return metrics_by_client


def _list_all_blocks(federation: Federation) -> list[Tensor]:
    """Return all clients in the blocks of training, which are the same in every round."""
    return list(federation.cohort(round=0, everyone=True))


def _group_clients(session: Session, pending_states: Sequence[PendingState], counts: Tensor) -> list[Tensor]:
    """Cut the clients that have samples, by counts[N], into blocks.

    If one model serves all clients, each block has about `BLOCK` samples. Otherwise the blocks are those of training.
    That is the case for personalised models, and also for gossip peers, whose models differ without any adaptation.
    """
    federation = session.federation
    if has_own_models(federation) or _has_fit_set_personal_model(session, pending_states):
        blocks = [clients[counts[clients] > 0] for clients in _list_all_blocks(federation)]
        return [clients for clients in blocks if len(clients)]
    clients = counts.nonzero().flatten()
    block_numbers = counts[clients].cumsum(0) // BLOCK
    _, block_sizes = block_numbers.unique_consecutive(return_counts=True)
    return list(clients.split(block_sizes.tolist())) if len(clients) else []
