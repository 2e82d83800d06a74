"""Short names for settings, and labels that distinguish their values."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from fedgen.basics.amounts import parse_float
from fedgen.files.keys import get
from fedgen.server.compare.differences import IGNORED, UNSET, Config, as_hashable
from fedgen.settings.display_names import METHOD, method_in_words, part_in_words, setting_in_words
from fedgen.settings.old_keys import to_current_key

SHORT, EXACT = 4, 17
"""The usual number of significant digits of a label, and the number that distinguishes all floats."""


def short_names(keys: Collection[str]) -> dict[str, str]:
    """Return {dotted key: its shortest suffix that no other key has}.

    >>> short_names(["data.clients", "byzantine.clients", "training.optimizer.lr"])
    {'data.clients': 'data.clients', 'byzantine.clients': 'byzantine.clients', 'training.optimizer.lr': 'lr'}
    """

    def end(key: str, parts: int) -> str:
        return ".".join(key.split(".")[-parts:])

    names = {}
    for key in keys:
        lengths = range(1, key.count(".") + 2)
        unique = (
            end(key, parts) for parts in lengths if sum(end(other, parts) == end(key, parts) for other in keys) == 1
        )
        names[key] = next(unique, key)
    return names


def label_of(value: object, digits: int = SHORT) -> str:
    """Format a setting for display: a component by its name and parameters, and a number with `digits` digits.

    >>> label_of({"name": "krum", "select": 3}), label_of(0.1), label_of([{"name": "nnm"}])
    ('krum (select 3)', '0.1', 'nnm')
    """
    match value:
        case None:
            return "none"
        case bool():
            return str(value).lower()
        case float():
            return f"{value:.{digits}g}" if digits < EXACT else repr(value).removesuffix(".0")
        case Mapping():
            params = [f"{key} {label_of(item, digits)}" for key, item in value.items() if key != "name"]
            return f"{value.get('name', '')} ({', '.join(params)})".strip() if params else str(value.get("name", ""))
        case list() | tuple():
            return " + ".join(label_of(item, digits) for item in value) or "none"
    return "-" if value is UNSET else str(value)


def format_distinctly(values: Sequence[object]) -> list[str]:
    """Format the values of one setting for display, so that only equal values get equal labels.

    Numbers get as many digits as distinguish them. Values that still look alike are written as in the experiment file.

    >>> format_distinctly([0.003, 0.0030001, 0.1]), format_distinctly([None, "none", 1, 1.0, True])
    (['0.003', '0.0030001', '0.1'], ['none', '"none"', '1', '1.0', 'true'])
    """
    keys = [as_hashable(value) for value in values]
    distinct = dict(zip(keys, values, strict=True))

    def with_digits(digits: int) -> list[str]:
        return [label_of(value, digits) for value in distinct.values()]

    sufficient_counts = (len(distinct), len({*with_digits(EXACT)}))
    labels = next(each for each in map(with_digits, range(SHORT, EXACT + 1)) if len({*each}) in sufficient_counts)
    counts = Counter(labels)
    unique = [
        label if counts[label] == 1 else _as_literal(value)
        for label, value in zip(labels, distinct.values(), strict=True)
    ]
    return [dict(zip(distinct, unique, strict=True))[key] for key in keys]


def _as_literal(value: object) -> str:
    return label_of(value) if value is None or value is UNSET else json.dumps(value, ensure_ascii=False, default=str)


def common_settings(configs: Sequence[Mapping[str, Mapping[str, object]]]) -> str:
    """Format the settings that all runs share and that affect results, one per line and with all digits."""
    first = {
        f"{section}.{key}": value
        for section, table in (configs[0] if configs else {}).items()
        for key, value in table.items()
    }
    shared = {
        path: value
        for path, value in first.items()
        if not path.startswith(IGNORED)
        and len({as_hashable(config.get(path.partition(".")[0], {}).get(path.partition(".")[2])) for config in configs})
        == 1
    }
    return "\n".join(f"{path} = {label_of(value, EXACT)}" for path, value in shared.items())


VALUES_SEPARATOR = ".values."


@dataclass(frozen=True)
class Labels:
    """Display names, keyed by KEY for a setting and by KEY.values.VALUE for a value. KEY may be a suffix.

    >>> labels = Labels({"lr": "step size", "rule.values.mean": "no defence", "lr.values.1e-1": "large"})
    >>> labels.of("training.optimizer.lr"), labels.of("aggregation.rule"), labels.values("aggregation.rule")
    ('step size', '', {'mean': 'no defence'})
    >>> labels.of_value("training.optimizer.lr", 0.1, "0.1")
    'large'
    """

    texts: Mapping[str, str] = field(default_factory=dict)

    def of(self, key: str) -> str:
        """Return the label of a setting; empty without one."""
        return next(
            (text for path, text in self.texts.items() if VALUES_SEPARATOR not in path and ends_in(key, path)), ""
        )

    def values(self, key: str) -> dict[str, str]:
        """Return {value as written: display name} for a setting."""
        entries = [
            (*path.split(VALUES_SEPARATOR, 1), text) for path, text in self.texts.items() if VALUES_SEPARATOR in path
        ]
        return {value: text for suffix, value, text in entries if ends_in(key, suffix)}

    def of_value(self, key: str, value: object, written: str) -> str:
        """Return the label of a value. `written` is its text in CSV tables, where numbers may have fewer digits."""
        given = self.values(key)
        same = (text for other, text in given.items() if isinstance(value, int | float) and parse_float(other) == value)
        return given.get(written) or next(same, "")


def ends_in(key: str, end: str) -> bool:
    """Return whether a dotted key has this suffix."""
    return f".{key}".endswith(f".{end}")


LABEL = "experiment.label"

Key = TypeVar("Key", bound=Hashable)

NO_LABELS = Labels()


def merge_labels(
    columns: Mapping[str, list[object]], configs: Sequence[Mapping[str, object]], also: Collection[str] = ()
) -> dict[str, list[object]]:
    """Replace the differing settings that follow from the runs' labels by these labels, except those in `also`.

    >>> configs = [{"experiment": {"label": label}} for label in ("FedAvg", "FedProx")]
    >>> merge_labels({"training.proximal": [0, 0.1]}, configs)
    {'experiment.label': ['FedAvg', 'FedProx']}
    """
    labels = [str(get(config, LABEL) or "") for config in configs]
    if not any(labels) or len(set(labels)) == 1:
        return dict(columns)
    remaining = {key: values for key, values in columns.items() if key in also or not _follows_labels(values, labels)}
    return {LABEL: [*labels], **remaining}


def _follows_labels(values: Sequence[object], labels: Sequence[str]) -> bool:
    """Return whether every run has a label, and all runs with the same label have the same value."""
    pairs = {(label, as_hashable(value)) for label, value in zip(labels, values, strict=True)}
    return all(labels) and len(pairs) == len(set(labels))


def column_headings(
    keys: Collection[str], configs: Sequence[Config], study_labels: Labels = NO_LABELS
) -> dict[str, str]:
    """Return {dotted key: column heading}, with different headings for different keys.

    >>> keys = ["data.partition.alpha", "training.batch_size"]
    >>> column_headings(keys, [{"data": {"partition": {"name": "dirichlet"}}}])
    {'data.partition.alpha': 'Dirichlet α', 'training.batch_size': 'batch size'}
    """
    ends = short_names(keys)
    words = {
        key: study_labels.of(key) or setting_in_words(key, _owning_component(key, configs), ends[key]) for key in keys
    }
    return _disambiguate(words, ends)


def find_keys(word: str, heads: Mapping[str, str]) -> list[str]:
    """Return the dotted keys that end in the word, or else those whose heading it is.

    >>> find_keys("lr", {"training.optimizer.lr": "learning rate"}), find_keys("Clients", {"data.clients": "clients"})
    (['training.optimizer.lr'], ['data.clients'])
    """
    ends = [key for key in heads if ends_in(key, to_current_key(word.strip()))]
    return ends or [key for key, head in heads.items() if head.casefold() == word.strip().casefold()]


def _owning_component(key: str, configs: Sequence[Config]) -> str:
    """Return the name of the component that has this parameter in all runs, or "" if the runs have different ones."""
    names = {str(get(config, f"{key.rpartition('.')[0]}.name") or "") for config in configs}
    return names.pop() if len(names) == 1 else ""


def names_in(key: str, labels: Sequence[str], configs: Sequence[Config], study_labels: Labels = NO_LABELS) -> list[str]:
    """Return display names for the labels of a setting's values, with different names for different labels.

    >>> names_in("aggregation.rule", ["multi_krum", "a:Best", "b:Best"], [{}, {}, {}])
    ['Multi-Krum', 'Best (a:Best)', 'Best (b:Best)']
    """
    words = [value_name(key, label, config, study_labels) for label, config in zip(labels, configs, strict=True)]
    pairs = list(zip(labels, words, strict=True))
    names = _disambiguate(
        {(label, word): word for label, word in pairs}, {(label, word): label for label, word in pairs}
    )
    return [names[pair] for pair in pairs]


def _disambiguate(words: Mapping[Key, str], written: Mapping[Key, str]) -> dict[Key, str]:
    """Disambiguate equal display names with their spelling in files."""
    times = Counter(words.values())
    return {key: word if times[word] == 1 else f"{word} ({written[key]})" for key, word in words.items()}


def value_name(key: str, label: str, config: Config, study_labels: Labels = NO_LABELS) -> str:
    """Return the display name of one value. A method gets the name that papers use for it with these settings.

    >>> value_name("training.method", "sgd", {"training": {"proximal": 0.1}}), value_name("gossip.clock", "sgd", {})
    ('FedProx', 'sgd')
    """
    if text := study_labels.of_value(key, get(config, key), label):
        return text
    if key == METHOD:
        return method_in_words(label, config, study_labels.values(key))
    return without_hashes(part_in_words(key, label, study_labels.values(key)))


def without_hashes(text: str) -> str:
    """Remove the hashes with which the references to Python objects end.

    >>> without_hashes("Net-22207df72a51")
    'Net'
    """
    return re.sub(r"-[0-9a-f]{12}\b", "", text)


def named_value(name: str, label: str) -> str:
    """Format a value for display, with the name of its setting if the value alone would say too little.

    >>> named_value("alpha", "0.1"), named_value("method", "scaffold"), named_value("clients", "10 clients")
    ('alpha 0.1', 'scaffold', '10 clients')
    """
    needs_name = (
        label in ("none", "true", "false", "inf") or label[:1] == "[" or re.match(r"-|\d(?!.*[^\W\d_]{2})", label)
    )
    return f"{name} {label}" if needs_name else label
