"""Calls a Flower `ClientApp` in this process, and reads and converts its messages. It opens no connection."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from io import BytesIO
from linecache import getline
from traceback import walk_tb
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fedgen.errors import FedgenError
from fedgen.machine.random_generator import own_global_generators, seed_global_generators
from fedgen.parameters import Tensors
from fedgen.plugins.flower import private

WEIGHTS = ("num-examples", "num_examples")
"""The names under which the Message API and `client_fn` apps report their number of examples."""

LONG_TEXT = 100
"""The number of characters from which a string in a reply may be a serialised vector."""


def context_of(client: int, clients: int, state: RecordDict, run_config: Mapping[str, Any], run_id: int = 1) -> Context:
    """Build the context that a client has in Flower's simulation."""
    node_config: dict[str, Any] = {"partition-id": client, "num-partitions": clients}
    return Context(run_id, private.FIRST_NODE + client, node_config, state, dict(run_config))


def call(app: ClientApp, message: Message, context: Context, seed: int) -> Message:
    """Let the app handle a message with seeded global generators."""
    with own_global_generators():
        seed_global_generators(seed)
        reply: object = app(message, context)
    if not isinstance(reply, Message):
        raise TypeError(f"the ClientApp returned {type(reply).__name__} instead of a Message")
    return reply


def to_legacy(content: RecordDict, kind: str) -> RecordDict:
    """Convert the content of FedAvg's "train" or "evaluate" message to the form that a `client_fn` app reads."""
    prefix = private.LEGACY_INSTRUCTIONS[kind]
    (arrays,), (config,) = content.array_records.values(), content.config_records.values()
    listed = ArrayRecord({str(number): array for number, array in enumerate(arrays.values())})
    return RecordDict({f"{prefix}.parameters": listed, f"{prefix}.config": config})


def metrics_of(content: RecordDict) -> dict[str, float]:
    """Return a reply's scalar metrics, else the numbers of its config records. The weight is "num-examples"."""
    legacy = [content.config_records[name] for name in private.LEGACY_METRICS if name in content]
    records: list[Mapping[str, Any]] = [*legacy, *content.metric_records.values()]
    records = records or [record for name, record in content.config_records.items() if not name.endswith(".status")]
    items = (item for record in records for item in record.items())
    return {WEIGHTS[0] if name in WEIGHTS else name: value for name, value in items if isinstance(value, int | float)}


def arrays_of(content: RecordDict) -> dict[str, Array]:
    """Return all arrays of a message. If it has several array records, their names are prefixed with "record/"."""
    records = content.array_records
    return {
        name if len(records) == 1 else f"{key}/{name}": array
        for key, record in records.items()
        for name, array in record.items()
    }


def decode_array(array: Array) -> np.ndarray:
    """Return a read-only view of an array's numbers, or of its bytes if it has none.

    The data may be in NumPy's .npy format, or be the raw values of the dtype and shape that the array declares.
    """
    with suppress(ValueError, KeyError, TypeError):
        stream, shape, is_fortran = BytesIO(array.data), array.shape, False
        if array.data.startswith(np.lib.format.MAGIC_PREFIX):
            readers = {(1, 0): np.lib.format.read_array_header_1_0, (2, 0): np.lib.format.read_array_header_2_0}
            shape, is_fortran, dtype = readers[np.lib.format.read_magic(stream)](stream)
        else:
            dtype = np.dtype(array.dtype)
        if dtype.kind in "biuf":
            return np.frombuffer(array.data, dtype, offset=stream.tell()).reshape(
                shape, order="F" if is_fortran else "C"
            )
    return np.frombuffer(array.data, np.uint8)


def encode_like(array: Array, values: np.ndarray) -> Array:
    """Return an array with other values, in the dtype and format that `decode_array` has read."""
    with np.errstate(over="ignore"):
        values = values.astype(decode_array(array).dtype)
    data = Array(values).data if array.data.startswith(np.lib.format.MAGIC_PREFIX) else values.tobytes()
    return Array(array.dtype, array.shape, array.stype, data)


def vectors_beside_arrays(content: RecordDict) -> Iterator[tuple[str, str]]:
    """Yield (kind, name) of the entries of config and metric records that can carry a vector."""
    records: dict[str, Mapping[str, Any]] = {**content.config_records, **content.metric_records}
    for name, value in (
        item for key, record in records.items() if not key.endswith(".status") for item in record.items()
    ):
        if isinstance(value, bytes | list) and value:
            yield "bytes" if isinstance(value, bytes) else "list", name
        elif isinstance(value, str) and len(value) >= LONG_TEXT:
            yield "text", name


def payload_bytes(message: Message) -> int:
    """Return the size of a message's arrays, and of the byte strings that carry masked arrays or decision trees."""
    if message.has_error():
        return 0
    values = [value for record in message.content.config_records.values() for value in record.values()]
    entries = [each for value in values for each in (value if isinstance(value, list) else [value])]
    entries += [array.data for array in arrays_of(message.content).values()]
    return sum(len(each) for each in entries if isinstance(each, bytes))


def train_metric(name: str) -> str:
    """Return the name under which a metric of a training reply is recorded."""
    return name if name.startswith("train_") else f"train_{name}"


class TrainingReply(NamedTuple):
    """A client's tensors after training, its number of examples, its metrics and its new state."""

    tensors: Tensors
    examples: float
    metrics: dict[str, float]
    state: dict[str, Any]


def train(app: ClientApp, tensors: Tensors, config: dict[str, Any], context: Context, seed: int) -> TrainingReply:
    """Send the "train" message of Flower's FedAvg.

    Raises:
        RuntimeError: The reply is an error, which is a failure of this client.
        FedgenError: The reply lacks the arrays or the number of examples, or the run config lacks a key.
    """
    private.enter_run(context.run_id)
    content = RecordDict({"arrays": _arrays(tensors), "config": ConfigRecord(config)})
    content = to_legacy(content, "train") if private.has_client_fn(app) else content
    try:
        reply = call(
            app, Message(content, context.node_id, "train", group_id=str(config["server-round"])), context, seed
        )
    except KeyError as key:
        if not _is_missing_from(context.run_config, key):
            raise
        raise FedgenError(
            f"the ClientApp reads {key} from its run config; add it to training.method.run_config"
        ) from key
    if reply.has_error():
        raise RuntimeError(f"the ClientApp replied with an error: {reply.error.reason}")
    metrics = metrics_of(reply.content)
    if len(reply.content.array_records) != 1 or WEIGHTS[0] not in metrics:
        raise FedgenError("the ClientApp must reply with one ArrayRecord, and a MetricRecord with 'num-examples'")
    trained = _tensors(*reply.content.array_records.values())
    if trained.keys() != tensors.keys() and all(name.isdecimal() for name in trained):  # made from a list
        trained = _name_arrays([*trained.values()], tensors)
    examples = metrics.pop(WEIGHTS[0])
    named = {train_metric(name): metrics[name] for name in sorted(metrics, key=lambda name: name.startswith("train_"))}
    return TrainingReply(trained, float(examples), named, _tree(context.state))


def _is_missing_from(run_config: object, error: KeyError) -> bool:
    """Return whether the line that raised a KeyError has read the run config, by that name or by a variable."""
    *_, (frame, number) = walk_tb(error.__traceback__)
    names = ["run_config", *(name for name, value in frame.f_locals.items() if value is run_config)]
    return any(f"{name}[" in getline(frame.f_code.co_filename, number) for name in names)


def _name_arrays(arrays: list[torch.Tensor], state_dict: Tensors) -> Tensors:
    """Give a list of arrays the names of the state dict. Raises FedgenError if their numbers differ."""
    if len(arrays) != len(state_dict):
        raise FedgenError(
            f"the ClientApp replied with {len(arrays)} arrays, and the model has {len(state_dict)}; reply with the "
            "values of its state_dict() in their order or with named arrays, or run `fedgen run APP_FOLDER`"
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


def records_of(tree: Mapping[str, Any]) -> RecordDict:
    """Rebuild `Context.state` from `TrainingReply.state`."""
    kinds: dict[str, Any] = {"arrays": _arrays, "metrics": MetricRecord, "config": ConfigRecord}
    return RecordDict({name: kinds[kind](entries) for name, (kind, entries) in tree.items()})
