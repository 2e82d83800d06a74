"""The names of Flower that are not its public API, and the hooks through which a ServerApp is observed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial, wraps
from typing import Any

from fedgen.errors import SettingError
from fedgen.plugins.flower.versions import importing_flower

with importing_flower():
    from flwr.app import Message
    from flwr.client.mod import secaggplus_mod
    from flwr.clientapp import ClientApp
    from flwr.common import Code
    from flwr.common.constant import SUPERLINK_NODE_ID
    from flwr.common.constant import ErrorCode as ErrorCode
    from flwr.common.secure_aggregation.secaggplus_constants import RECORD_KEY_CONFIGS
    from flwr.compat.common import recorddict_compat as compat
    from flwr.server import History, Server, SimpleClientManager
    from flwr.server import server as legacy_server
    from flwr.server import strategy as legacy_strategies
    from flwr.server.workflow.constant import MAIN_PARAMS_RECORD
    from flwr.serverapp import strategy as strategies
    from flwr.serverapp.strategy import Result, Strategy
    from flwr.supercore.run import Run as Run
    from flwr.supercore.task_identity import TaskIdentity
    from flwr.supercore.utils import get_flwr_home as get_flwr_home

SERVER_NODE, FIRST_NODE = SUPERLINK_NODE_ID, SUPERLINK_NODE_ID + 1
SECURE_AGGREGATION, WORKFLOW_ARRAYS = RECORD_KEY_CONFIGS, MAIN_PARAMS_RECORD
"""The record that marks a message of SecAgg+, and the one in which a workflow keeps the global arrays."""

LEGACY_INSTRUCTIONS = {"train": "fitins", "evaluate": "evaluateins"}
LEGACY_METRICS = ("fitres.metrics", "evaluateres.metrics")
"""The prefixes of the records that a `client_fn` app receives, and the config records that hold its metrics."""

NOISY_STRATEGIES = tuple(
    value
    for module in (strategies, legacy_strategies)
    for name, value in vars(module).items()
    if name.startswith(("DifferentialPrivacy", "DPFedAvg"))
)
"""The wrappers for differential privacy, whose noise is calibrated for a mean."""

_observed: list[list[Any]] = []


def enter_run(run_id: int) -> None:
    """Set the identity without which this process cannot create messages."""
    TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, run_id, SERVER_NODE


def set_message_id(message: Message, message_id: str) -> None:
    vars(message.metadata)["_message_id"] = message_id


def has_client_fn(app: ClientApp) -> bool:
    return app._call is not None


def may_evaluate(app: ClientApp) -> bool:
    return has_client_fn(app) or any(name.startswith("evaluate.") for name in app._registered_funcs)


def masks_replies(app: ClientApp) -> bool:
    return secaggplus_mod in app._mods


@contextmanager
def observing() -> Iterator[list[Any]]:
    """Collect the strategies in use, and every `Result`, `History` and `Server`, which hold metrics and arrays."""
    _observed.append(created := list[Any]())
    try:
        yield created
    finally:
        _observed.pop()


@cache
@importing_flower()
def install_hooks() -> None:
    """Replace parts of Flower before an app imports them. Outside `observing` they behave as before."""
    for kind in (Result, History, Server):
        _replace(kind, "__init__", None)
    _replace(Strategy, "start", None)
    for kind in NOISY_STRATEGIES:
        for name in {"configure_train", "aggregate_train", "configure_fit", "aggregate_fit"} & set(dir(kind)):
            _replace(kind, name, None)
    _replace(SimpleClientManager, "wait_for", _wait_for)
    fit = partial(_send, "train", compat.fitins_to_recorddict, partial(compat.recorddict_to_fitres, keep_input=False))
    _replace(legacy_server, "fit_clients", fit)
    evaluate = partial(_send, "evaluate", compat.evaluateins_to_recorddict, compat.recorddict_to_evaluateres)
    _replace(legacy_server, "evaluate_clients", evaluate)


def _replace(owner: object, name: str, substitute: Callable[..., Any] | None) -> None:
    """While observing, call `substitute` instead of a function; without one, collect its first argument."""
    original = getattr(owner, name)

    @wraps(original)
    def hook(*arguments: Any, **keywords: Any) -> Any:
        if _observed and substitute is None and all(each is not arguments[0] for each in _observed[-1]):
            _observed[-1].append(arguments[0])
        return (substitute if _observed and substitute else original)(*arguments, **keywords)

    setattr(owner, name, hook)


def too_few_nodes(nodes: int, wanted: int | str = "more") -> SettingError:
    return SettingError(f"the ServerApp waits for {wanted} nodes, and there are {nodes}; raise data.clients")


def _wait_for(manager: SimpleClientManager, num_clients: int, timeout: int = 0) -> bool:
    if len(manager) < num_clients and manager.num_available() < num_clients:  # that call registers the nodes
        raise too_few_nodes(len(manager), num_clients)
    return True


def _send(
    kind: str, pack: Any, unpack: Any, client_instructions: Any, max_workers: object, timeout: object, group_id: int
) -> tuple[list[Any], list[Any]]:
    """Send the instructions of a legacy server as one batch. Flower's threads would reorder the results."""
    proxies = [proxy for proxy, _ in client_instructions]
    messages = [Message(pack(ins, True), to.node_id, kind, group_id=str(group_id)) for to, ins in client_instructions]
    results: list[Any] = []
    failures: list[Any] = []
    for proxy, reply in zip(proxies, proxies[0].grid.send_and_receive(messages) if proxies else (), strict=True):
        if reply.has_error():
            failures.append(ValueError(reply.error.reason))
        else:
            result = unpack(reply.content)
            (results if result.status.code == Code.OK else failures).append((proxy, result))
    return results, failures
