"""Splits a training reply into parts, and matches them with the arrays that its client received.

Arrays match by name or by the order of their shapes, and may be a part of the model. Those that match nothing, or only
arrays that were zeros at first, bypass the attack and the rule, as do integers, bytes, lists and long strings.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from math import prod

import numpy as np
from flwr.app import Message, RecordDict

from fedgen.parameters import Array
from fedgen.plugins.flower import private
from fedgen.plugins.flower.messages import arrays_of, decode_array, vectors_beside_arrays

Arrays = dict[str, Array]
Shape = tuple[int, ...]

NEVER_A_COPY = re.compile(r"(^|[./_])(b|bias|running_\w+)\d*$")
"""Names of arrays that belong to the layer before them, although they may have its shape."""


@dataclass(frozen=True, eq=False)
class Part:
    """The floating-point arrays of a record, or of one of several vectors with the model's shapes that it holds."""

    record: str
    arrays: Arrays

    @property
    def shapes(self) -> list[Shape]:
        return [array.shape for array in self.arrays.values()]

    def bare(self, name: str) -> str:
        """Return the name of an array without its record."""
        return name.removeprefix(f"{self.record}/")


@dataclass(frozen=True, eq=False)
class MatchedReply:
    """A training reply, as far as it holds the model.

    Attributes:
        values: The reply's arrays that hold the model, as weights or as changes.
        counterparts: Name in `values` -> name in `sent`. It is empty if the message had no floating-point arrays.
        sent: The floating-point arrays that the client received.
        model: Equal for the clients that trained the same model; None if the messages do not show which one it was.
        omitted: The arrays of the model that have no counterpart in the reply.
        bypassing: (kind, name) of the reply's other vectors.
        is_encoded: Whether integers or bytes have the name of a floating-point array of the model.
    """

    client: int
    reply: Message
    values: Arrays
    counterparts: dict[str, str]
    sent: Arrays
    model: tuple[bytes, ...] | None
    omitted: Arrays
    bypassing: list[tuple[str, str]]
    is_encoded: bool

    @property
    def start(self) -> Arrays:
        """The arrays from which the client trained, under the names of `values`; zeros if it received none."""
        return {
            name: self.sent[self.counterparts[name]] if self.counterparts else np.zeros_like(value)
            for name, value in self.values.items()
        }


def size_of(arrays: Mapping[str, Array]) -> int:
    return sum(array.size for array in arrays.values())


def projection(values: Mapping[str, Array], start: Mapping[str, Array]) -> float | None:
    """Return <value, start> / <start, start>, which is near 1 for weights and near 0 for their changes.

    It is the median over the arrays, weighted by their sizes, or None if all of `start` is zero.

    >>> projection({"w": np.array([2.0, 1.0])}, {"w": np.array([2.0, 0.0])})
    1.0
    """
    ratios, sizes = [], []
    with np.errstate(all="ignore"):
        for name, array in start.items():
            before = array.ravel().astype(np.float64)
            if np.isfinite(ratio := values[name].ravel() @ before / (before @ before)):
                ratios.append(ratio)
                sizes.append(array.size)
    return float(np.quantile(ratios, 0.5, weights=sizes, method="inverted_cdf")) if ratios else None


def kind_of(ratio: float | None) -> str:
    """Return "weights" or "deltas" if a `projection` is clear, and otherwise ""."""
    return "" if ratio is None else "weights" if ratio >= 0.75 else "deltas" if abs(ratio) <= 0.25 else ""


def parts_of(content: RecordDict) -> list[Part]:
    """Return the parts of a message. Their arrays have the names of `arrays_of`."""
    parts = []
    for key, record in content.array_records.items():
        prefix = f"{key}/" if len(content.array_records) > 1 else ""
        decoded = ((prefix + name, decode_array(array)) for name, array in record.items())
        arrays = {name: array for name, array in decoded if array.dtype.kind == "f" and array.size}
        parts += [Part(key, {name: arrays[name] for name in names}) for names in _copies(arrays) if names]
    return parts


def _copies(arrays: Arrays) -> list[list[str]]:
    """Split the names where the shapes begin again, as in [weights..., control variates...].

    A copy may omit a few values, such as running statistics, and a few others may follow the last one.

    >>> _copies({str(number): np.zeros(shape) for number, shape in enumerate([(9, 9), (9,), (9, 9), (9,), (1,)])})
    [['0', '1'], ['2', '3'], ['4']]
    """
    names, shapes = list(arrays), [array.shape for array in arrays.values()]
    for length in range(1, len(names)):
        cuts = [0, length]
        while (end := _end_of_copy(shapes, length, cuts[-1])) and not NEVER_A_COPY.search(names[cuts[-1]]):
            cuts.append(end)
        if len(cuts) > 2 and sum(map(prod, shapes[: cuts[-1]])) >= 0.9 * size_of(arrays):
            return [names[begin:end] for begin, end in zip(cuts, [*cuts[1:], None], strict=True) if names[begin:end]]
    return [names]


def _end_of_copy(shapes: Sequence[Shape], length: int, begin: int) -> int:
    """Return the end of the copy of shapes[:length] that starts at `begin`, or 0 if there is none."""
    if begin == len(shapes) or shapes[begin] != shapes[0]:
        return 0
    original, end = iter(shapes[:length]), begin
    while end < len(shapes) and shapes[end] in original:
        end += 1
    return end if sum(map(prod, shapes[begin:end])) >= 0.9 * sum(map(prod, shapes[:length])) else 0


def _align(part: Part, sent: Part, used: Collection[str]) -> dict[str, str]:
    """Pair the arrays of a part with unused ones that were sent: by their names, or else by the order of shapes."""
    free = {sent.bare(name): name for name in sent.arrays if name not in used}
    named = {name: free[part.bare(name)] for name in part.arrays if part.bare(name) in free}
    named = {name: other for name, other in named.items() if part.arrays[name].shape == sent.arrays[other].shape}
    if len(named) == len(part.arrays) or not all(part.bare(name).isdecimal() for name in named):
        return named
    names, others = list(part.arrays), list(free.values())
    matcher = SequenceMatcher(None, part.shapes, [sent.arrays[name].shape for name in others], autojunk=False)
    return {names[i + k]: others[j + k] for i, j, count in matcher.get_matching_blocks() for k in range(count)}


class Matcher:
    """Matches replies with their messages. An array keeps the role that it had when it first had a counterpart."""

    def __init__(self) -> None:
        self._began_as_zeros: dict[tuple[str, Shape], bool] = {}
        self._holds_model: dict[tuple[str, Shape], bool] = {}

    def match(self, message: Message, reply: Message) -> MatchedReply:
        """Find the arrays of a reply that hold the trained model, and those of the message from which they began."""
        sent_parts = parts_of(message.content)
        parts = parts_of(reply.content)
        sent = {name: array for part in sent_parts for name, array in part.arrays.items()}
        values = {name: array for part in parts for name, array in part.arrays.items()}

        # A control variate is told from the model by being all zeros when it is first sent.
        for name, array in sent.items():
            if (name, array.shape) not in self._began_as_zeros:
                self._began_as_zeros[name, array.shape] = not array.any()

        # 1. Pair the arrays. Those that hold the model are covered by the attack and the rule.
        pairs, is_known = self._pair(parts, sent_parts, sent)
        if any((name, values[name].shape) not in self._holds_model for name in pairs):
            self._assign_roles(parts, pairs, sent)
        covered = {name: other for name, other in pairs.items() if self._holds_model[name, values[name].shape]}
        trained = {name: covered[name] for name in _without_idle_copies(parts, covered, sent)}

        # 2. Find what the reply omits of the model, and what it holds besides.
        sources = [part for part in sent_parts if not trained or part.arrays.keys() & trained.values()]
        taken = set(pairs.values())
        arrays, received = arrays_of(reply.content), arrays_of(message.content)
        others = {name: decode_array(array) for name, array in arrays.items() if name not in values and array.data}
        bypassing = [("arrays", name) for name in values if sent and name not in covered]
        bypassing += [("integers or bytes", name) for name, array in others.items() if array.ndim]

        return MatchedReply(
            client=message.metadata.dst_node_id - private.FIRST_NODE,
            reply=reply,
            # If no arrays were sent, all those of the reply count as the model.
            values={name: values[name] for name in sorted(trained if sent else values)},
            counterparts=trained,
            sent=sent,
            model=tuple(received[name].data for name in trained.values()) if is_known else None,
            omitted={name: sent[name] for part in sources for name in part.arrays if name not in taken},
            bypassing=[*bypassing, *vectors_beside_arrays(reply.content)],
            is_encoded=any(
                _stands_for(others, part.bare(name), sent[name]) for part in sources for name in part.arrays
            ),
        )

    def _are_zeros(self, names: Collection[str], sent: Arrays) -> bool:
        return all(self._began_as_zeros[name, sent[name].shape] for name in names)

    def _pair(self, parts: list[Part], sent_parts: list[Part], sent: Arrays) -> tuple[dict[str, str], bool]:
        """Return {name in the reply: name that was sent}, and whether the choice among several models is clear."""
        shapes = {name: array.shape for part in parts for name, array in part.arrays.items()}
        if shapes == {name: array.shape for name, array in sent.items()}:
            return {name: name for name in shapes}, True

        pairs: dict[str, str] = {}
        is_known = True
        sent_records = {part.record for part in sent_parts}
        has_choice = len(sent_parts) > len(parts)  # the client may have picked one of several models
        # Parts whose record was also sent choose first, so that no other part takes their counterparts.
        for part in sorted(parts, key=lambda part: part.record not in sent_records):
            namesakes = [each for each in sent_parts if each.record == part.record]
            candidates = sent_parts if has_choice else namesakes or sent_parts

            # Take the first pairing that covers the most values. Given a choice, avoid what began as zeros.
            used = set(pairs.values())
            options = [_align(part, each, used) for each in candidates]
            sizes = [sum(sent[name].size for name in option.values()) for option in options]
            options = [option for option, size in zip(options, sizes, strict=True) if size == max(sizes) > 0]
            models = [option for option in options if has_choice and not self._are_zeros(option.values(), sent)]
            chosen = next(iter(models or options), {})

            # Among different models, weights reveal their start by being nearest to it. Changes do not, so then
            # only the name of the record can tell.
            starts = [{name: sent[other] for name, other in option.items()} for option in models]
            models_differ = any(_distance(start, starts[0]) for start in starts[1:] if start.keys() == starts[0].keys())
            if models_differ:
                nearest = min(range(len(models)), key=lambda number: _distance(starts[number], part.arrays))
                if kind_of(projection(part.arrays, starts[nearest])) == "weights":
                    chosen = models[nearest]
                elif len(namesakes) == 1:
                    chosen = _align(part, namesakes[0], used)
                else:
                    is_known = False
            pairs |= chosen
        return pairs, is_known

    def _assign_roles(self, parts: list[Part], pairs: Mapping[str, str], sent: Arrays) -> None:
        """Tell the model from other vectors.

        Those have no counterpart, or are sent as zeros at first, as control variates are, or are changes where the
        model's arrays are weights, or the reverse. What joins the model later must clearly be weights.
        """
        starts = {part: {name: sent[pairs[name]] for name in part.arrays if name in pairs} for part in parts}
        zeros = {part: self._are_zeros([pairs[name] for name in start], sent) for part, start in starts.items()}
        kinds = {part: kind_of(projection(part.arrays, start)) for part, start in starts.items()}
        largest = max(map(size_of, starts.values()))
        main = max(
            parts, key=lambda part: (2 * size_of(starts[part]) >= largest, not zeros[part], part.record == "arrays")
        )
        is_late = bool(self._holds_model)
        for part in parts:
            is_one_of_a_list = part.record == main.record and len(part.arrays) == 1
            repeats = part.shapes[0] == main.shapes[0] and not is_one_of_a_list
            is_other = zeros[part] and (repeats or not zeros[main])
            is_other |= {kinds[part], kinds[main]} == {"weights", "deltas"}
            is_other |= is_late and kinds[part] != "weights"
            for name, start in starts[part].items():
                self._holds_model.setdefault((name, start.shape), part is main or not is_other)


def _without_idle_copies(parts: list[Part], covered: Mapping[str, str], sent: Arrays) -> Iterator[str]:
    """Yield the covered names, except those of a model that the client returns unchanged as it trained another."""
    names = {part: [name for name in part.arrays if name in covered] for part in parts}
    changed = [
        part
        for part in parts
        if len(parts) == 1 or any(not np.array_equal(part.arrays[name], sent[covered[name]]) for name in names[part])
    ]
    for part in parts:
        if part in changed or all(part.shapes != other.shapes for other in changed):
            yield from names[part]


def _distance(arrays: Arrays, others: Arrays) -> float:
    with np.errstate(all="ignore"):
        return sum(float(np.square(array - others[name], dtype=np.float64).sum()) for name, array in arrays.items())


def _stands_for(others: Arrays, bare: str, array: Array) -> bool:
    """Return whether integers or bytes have the name of an array, and in a list its size, but not its values.

    Averaging turns a model's integer buffers into floating-point arrays, which clients return as integers.
    """
    return any(
        value.ndim
        and (not bare.isdecimal() or value.size == array.size)
        and not (value.shape == array.shape and np.allclose(value, array))
        for name, value in others.items()
        if bare in (name, name.partition("/")[2])
    )
