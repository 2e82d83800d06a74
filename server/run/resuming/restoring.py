"""Says what to write to get back the experiment with which a stored run began."""

from collections.abc import Iterable, Mapping
from itertools import permutations

from fedgen.basics.json_types import Table
from fedgen.custom.object_names import replace_objects_by_names
from fedgen.custom.objects import references_in
from fedgen.files.keys import get
from fedgen.server.experiment_file import pair
from fedgen.settings.changes import held_splits
from fedgen.settings.experiment import Experiment


def describe_restoring(stored: Table, experiment: Experiment, changed_keys: Iterable[str]) -> str:
    """Return advice such as 'write data.clients = 3', given the `stored` tables; "" if only objects have changed.

    A changed parameter is shown with its whole component, as a table replaces all parameters.
    """
    settings = dict.fromkeys(map(_setting_of, changed_keys))
    to_write, to_leave_out = [], []
    for key in settings:
        value = get(stored, key)
        if value is None:
            to_leave_out.append(key)
        elif not any(references_in(value)):
            table, _, name = key.partition(".")
            to_write.append(f"{table}.{pair(name, value).strip()}")
        elif key == "data.dataset" and (splits := _stored_splits(get(stored, "data.dataset.name"), experiment)):
            only_these = ", ".join(f'"{split}": ...' for split in splits)
            to_write.append(f'data={{"dataset": {{{only_these}}}}} without the other splits')
    steps = [f"write {', '.join(to_write)}"] if to_write else []
    if to_leave_out:
        steps.append(f"leave out {', '.join(to_leave_out)}")
    return " and ".join(steps)


def _setting_of(key: str) -> str:
    """Return the table and the key within it, such as "training.optimizer" for "training.optimizer.lr"."""
    return ".".join(key.split(".")[:2])


def _stored_splits(reference: str, experiment: Experiment) -> tuple[str, ...]:
    """Return the splits that alone have this reference, as `replace` dropped the others up to version 0.6."""
    splits: Mapping[str, object] = held_splits(experiment.data.dataset.name)
    for count in range(1, len(splits)):
        for names in permutations(splits, count):
            subset = {name: splits[name] for name in names}
            if "train" in names and replace_objects_by_names(subset, [], "data.dataset") == reference:
                return names
    return ()
