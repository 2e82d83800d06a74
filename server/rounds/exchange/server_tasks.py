"""The training that the server does itself, as tasks of a worker.

For rules such as FLTrust, the server computes a *root* update on trusted samples, as if it were one more client.
"""

from collections.abc import Callable

from fedgen.clients.cohort import BlockClients, ExchangeInputs, RootUpdate, train_root
from fedgen.contracts import Broadcast
from fedgen.custom.bugs import raise_if_bug
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.server.formatting import round_name
from fedgen.server.pools.pool import BlockFailure, results_or_raise
from fedgen.server.rounds.session import Session
from fedgen.training.learner import Learner


def train_on_root_samples(session: Session, inputs: ExchangeInputs) -> RootUpdate | None:
    """Compute the server's own update, if the rule needs one. Raises FedgenError if that fails."""
    federation = session.federation
    if federation.root_indices is None or federation.rule.uses_loss_gradient or not inputs.broadcast.uses_aggregator:
        return None
    server = federation.server_as_client
    client_state = session.run_state.clients.take(server) if server_keeps_client_state(inputs.broadcast) else {}
    try:
        (root,) = session.pool.map(train_root, [BlockClients(server, client_state)], inputs)
        if not isinstance(root, BlockFailure):
            return root
        reason = root.reason
    except FedgenError:
        raise
    except Exception as error:
        raise_if_bug()
        reason = format_exception(error)
    raise FedgenError(
        f"{round_name(inputs.round)}: the server could not train on its root samples: {reason}"
        f"{session.custom_code_hint(reason)}"
    )


def server_keeps_client_state(broadcast: Broadcast) -> bool:
    """Return whether the server's root training continues from round to round, as that of `servergen` must."""
    return broadcast.reduce == "derive"


def call_on_worker_gpu[Result](
    session: Session, function: Callable[[Learner, Tensors], Result], tensors: Tensors
) -> Result:
    """Implement `Inbox.on_gpu` as a task of a worker, for which Ray has reserved the GPU."""
    results = session.pool.map(_call_with_learner, [function], tensors)
    (result,) = results_or_raise(results, f"{round_name(session.run_state.round)}: the server could not train")
    return result


def _call_with_learner[Result](
    federation: Federation, tensors: Tensors, function: Callable[[Learner, Tensors], Result]
) -> Result:
    return function(federation.learner, tensors)
