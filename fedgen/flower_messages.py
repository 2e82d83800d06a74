"""Calls a Flower `ClientApp` in this process, with the messages of Flower's FedAvg. It opens no connection."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from fedgen.errors import FedgenError
from fedgen.parameters import Tensors

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # flwr's own imports
    from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.compat.common.recorddict_compat import fitins_to_recorddict, recorddict_to_fitres
    from flwr.supercore.task_identity import TaskIdentity


class Reply(NamedTuple):
    """A client's state dict after training, its number of examples, its training loss if any, and its new state."""

    tensors: Tensors
    examples: float
    loss: Any
    state: dict[str, Any]


def is_app(value: object) -> bool:
    return isinstance(value, ClientApp)


def train(
    app: ClientApp,
    tensors: Tensors,
    config: dict[str, Any],
    node_config: dict[str, Any],
    run_config: dict[str, Any],
    state: Mapping[str, Any],
) -> Reply:
    """Send one "train" message. An app with a `client_fn` gets it in the form of `FitIns`.

    Raises:
        FedgenError: The reply is an error, or lacks the arrays or the number of examples.
    """
    node = node_config["partition-id"] + 2  # 0 is no node, and 1 is the SuperLink
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    context = Context(1, node, node_config, _records(state), dict(run_config))
    is_legacy = app._call is not None
    if is_legacy:
        parameters = ndarrays_to_parameters([tensor.cpu().numpy() for tensor in tensors.values()])
        content = fitins_to_recorddict(FitIns(parameters, config), keep_input=False)
    else:
        content = RecordDict({"arrays": _arrays(tensors), "config": ConfigRecord(config)})
    reply = app(Message(content, dst_node_id=node, message_type="train"), context)
    if reply.has_error():
        raise FedgenError(f"the ClientApp replied with an error: {reply.error.reason}")
    if is_legacy:
        result = recorddict_to_fitres(reply.content, keep_input=False)
        metrics: dict[str, Any] = {**result.metrics, "num-examples": result.num_examples}
        trained = _named([*map(torch.tensor, parameters_to_ndarrays(result.parameters))], tensors)
    else:
        metrics = {key: value for record in reply.content.metric_records.values() for key, value in record.items()}
        if len(reply.content.array_records) != 1 or "num-examples" not in metrics:
            raise FedgenError("the ClientApp must reply with one ArrayRecord, and a MetricRecord with 'num-examples'")
        trained = _tensors(*reply.content.array_records.values())
        if trained.keys() != tensors.keys() and all(name.isdecimal() for name in trained):  # made from a list
            trained = _named([*trained.values()], tensors)
    loss = metrics.get("train_loss", metrics.get("loss"))
    return Reply(trained, float(metrics["num-examples"]), loss, _tree(context.state))


def _named(arrays: list[torch.Tensor], state_dict: Tensors) -> Tensors:
    """Give a list of arrays the names of the state dict. Raises FedgenError if their numbers differ."""
    if len(arrays) != len(state_dict):
        raise FedgenError(
            f"the ClientApp replied with {len(arrays)} arrays, and the model has {len(state_dict)}; reply with the "
            "values of its state_dict(), in their order"
        )
    return dict(zip(state_dict, arrays, strict=True))


def _arrays(tensors: Tensors) -> ArrayRecord:
    return ArrayRecord({name: Array(tensor.cpu().numpy()) for name, tensor in tensors.items()})


def _tensors(record: ArrayRecord) -> Tensors:
    return {name: torch.tensor(array.numpy()) for name, array in record.items()}


def _tree(records: RecordDict) -> dict[str, Any]:
    """Convert `Context.state` to {name: (kind of record, its entries)}."""
    return {
        **{name: ("arrays", _tensors(record)) for name, record in records.array_records.items()},
        **{name: ("metrics", dict(record)) for name, record in records.metric_records.items()},
        **{name: ("config", dict(record)) for name, record in records.config_records.items()},
    }


def _records(tree: Mapping[str, Any]) -> RecordDict:
    """The inverse of `_tree`."""
    kinds: dict[str, Any] = {"arrays": _arrays, "metrics": MetricRecord, "config": ConfigRecord}
    return RecordDict({name: kinds[kind](entries) for name, (kind, entries) in tree.items()})
