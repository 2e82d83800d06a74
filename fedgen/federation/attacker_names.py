"""Replaces the names in `[byzantine]` that only the samples can resolve by the numbers of these clients or classes."""

from collections.abc import Sequence

from fedgen.basics.amounts import quote_names
from fedgen.contracts.attack import find_class
from fedgen.contracts.dataset import Dataset
from fedgen.errors import SettingError
from fedgen.settings.experiment import Experiment, with_values


def with_attacker_numbers(experiment: Experiment, owners: Sequence[str]) -> Experiment:
    """Number the attackers among the clients with the names `owners`. Raises SettingError for an unknown name."""
    attackers = experiment.byzantine.clients
    if not isinstance(attackers, list) or not any(isinstance(client, str) for client in attackers):
        return experiment
    if experiment.cross_silo:  # where a process need not have the samples of all owners
        owners = experiment.data.dataset.params["names"]
    number_of = {name: number for number, name in enumerate(owners)}
    if unknown := [client for client in attackers if isinstance(client, str) and client not in number_of]:
        known = f"choose from {quote_names(owners, 100)}" if owners else "these have no names, so give their numbers"
        raise SettingError(f"byzantine.clients has {quote_names(unknown)}, which is none of the clients; {known}")
    numbers = [number_of[client] if isinstance(client, str) else client for client in attackers]
    return with_values(experiment, byzantine={"clients": numbers})


def with_label_numbers(experiment: Experiment, dataset: Dataset) -> Experiment:
    """Number the classes of a label flip on custom samples, whose names are not stored with a run."""
    attack = experiment.byzantine.attack
    if dataset.kind != "custom" or attack.name != "label_flip":
        return experiment
    names = {key: name for key, name in attack.params.items() if isinstance(name, str)}
    numbers = {key: find_class(attack.name, key, name, dataset.label_names) for key, name in names.items()}
    return with_values(experiment, byzantine={"attack": attack.model_dump() | numbers}) if numbers else experiment
