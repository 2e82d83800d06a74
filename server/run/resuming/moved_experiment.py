"""Gives an experiment other paths of its data (`server/store/moved_project.py`), and changes nothing else."""

from collections.abc import Mapping

from fedgen.server.store.moved_project import Paths, find_moves, with_paths
from fedgen.settings.experiment import Experiment, searches_data_dir_first, with_data_dir_first, with_values


def at_paths(experiment: Experiment, moves: Mapping[str, Paths]) -> Experiment:
    """Return the experiment with the paths of these dotted keys. The files need not exist."""
    if not moves:
        return experiment
    tables = with_paths(experiment.model_dump(), moves)
    changed = {key.partition(".")[0] for key in moves}
    moved = with_values(experiment, **{name: tables[name] for name in changed})
    # `with_values` also fills in the defaults within a model, which would change the identity.
    model = experiment.model.model_copy(update={"weights": moved.model.weights})
    return moved.model_copy(update={"model": model})


def at_paths_of(experiment: Experiment, other: Experiment) -> Experiment:
    """Return the experiment with the paths at which another one has its data, and its order of searching for them."""
    if searches_data_dir_first(other):
        experiment = with_data_dir_first(experiment)
    return at_paths(experiment, find_moves(experiment.model_dump(), other.model_dump()))
