"""Published methods that are `training.method = "sgd"` with particular settings, such as FedProx and FedAdam.

A preset is expanded before the experiment is validated, so the run has the identity and the hash of the spelled-out
configuration. Settings that would make it another method are refused.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from fedgen import registry
from fedgen.basics.json_types import Table
from fedgen.basics.published_names import normalise
from fedgen.files.keys import get, put
from fedgen.settings.choice import Choice, name_of
from fedgen.settings.sections import FederationSection, PrivacySection, TrainingSection

SERVER_OPTIMIZER = "federation.server_optimizer"


def only_adds_update(optimizer: Mapping[str, object]) -> bool:
    """Return whether the table of a server optimiser is that of FedAvg, whose step is model + update.

    >>> only_adds_update({}), only_adds_update({"name": "sgd", "lr": 1.0, "momentum": 0.9})
    (True, False)
    """
    is_unscaled_sgd = optimizer.get("name", "sgd") == "sgd" and optimizer.get("lr", 1) == 1
    return is_unscaled_sgd and not any(optimizer.get(key) for key in ("momentum", "weight_decay", "schedule"))


DEFAULT = {"name": "sgd", "lr": 1.0, "momentum": 0.0}
"""The default server optimiser, as starter files spell it out."""

LATER_DEFAULTS = {"nesterov": False, "weight_decay": 0.0, "schedule": None}
"""Parameters of the default server optimiser that the dumps of earlier versions lack."""


@dataclass(frozen=True)
class Preset:
    """A published method in terms of local SGD. The flags say what the user must set; `private` is client-level DP."""

    title: str
    server_optimizer: str = "sgd"
    proximal: bool = False
    momentum: bool = False
    private: bool = False

    def expand(self, tables: Mapping[str, object]) -> Table:
        """Return the tables with "sgd" as the method and, unless they choose one, the preset's server optimiser."""
        method = get(tables, "training.method")
        parameters = method.params if isinstance(method, Choice) else method if isinstance(method, Mapping) else {}
        expanded = put(tables, "training.method", {**parameters, "name": "sgd"})
        federation = tables.get("federation", {})
        if isinstance(federation, FederationSection):
            federation = federation.model_dump()
        if self.server_optimizer == "sgd" or not isinstance(federation, Mapping):
            return expanded
        given = federation.get("server_optimizer", {})
        if isinstance(given, Mapping) and {**LATER_DEFAULTS, **given} == DEFAULT | LATER_DEFAULTS:
            given = {}
        if isinstance(given, Mapping):
            given = {"name": self.server_optimizer, **given}
        return {**expanded, "federation": {**federation, "server_optimizer": given}}

    def conflicts(
        self, training: TrainingSection, federation: FederationSection, privacy: PrivacySection
    ) -> Iterator[str]:
        """Yield one message for each setting that is missing or contradicts the method."""
        method = f'training.method = "{normalise(self.title)}" ({self.title})'
        otherwise = 'or write training.method = "sgd", which allows any combination'
        chosen = federation.server_optimizer
        if federation.mode != "star":
            yield f'{method} needs a server, but federation.mode = "{federation.mode}"; write training.method = "sgd"'

        if self.proximal and not training.proximal:
            yield f"{method} needs the weight mu of its proximal term; set training.proximal above 0, such as 0.01"
        if training.proximal and not self.proximal:
            yield (
                f"{method} has no proximal term, but training.proximal = {training.proximal:g}; remove that key, "
                f"{otherwise}"
            )

        # Advice on the momentum of a wrong server optimiser would mislead, as that optimiser has to go.
        momentum = chosen.params.get("momentum")
        if chosen.name != self.server_optimizer:
            yield (
                f'{method} uses the server optimiser "{self.server_optimizer}", but {SERVER_OPTIMIZER} = '
                f'"{chosen.name}"; remove that key, {otherwise}'
            )
        elif self.momentum and not momentum:
            yield f"{method} needs server momentum; set {SERVER_OPTIMIZER}.momentum above 0, such as 0.9"
        elif momentum and not self.momentum:
            yield (
                f"{method} has no server momentum, but {SERVER_OPTIMIZER}.momentum = {momentum:g}; remove that key, "
                f"{otherwise}"
            )

        if self.private and (privacy.epsilon is None or privacy.per_sample):
            yield (
                f"{method} needs client-level differential privacy; set privacy.epsilon, and leave privacy.unit at "
                '"participant"'
            )


PRESETS: Mapping[str, Preset] = {
    normalise(preset.title): preset
    for preset in (
        Preset("FedAvg"),
        Preset("FedProx", proximal=True),
        Preset("FedAvgM", momentum=True),
        Preset("FedAdam", "adam"),
        Preset("FedYogi", "yogi"),
        Preset("FedAdagrad", "adagrad"),
        Preset("DP-FedAvg", private=True),
    )
}
"""Normalised name -> preset."""


def preset_of(tables: Mapping[str, object]) -> Preset | None:
    """Return the preset that `training.method` names, if any. A method that a user has registered takes precedence."""
    name = name_of(get(tables, "training.method"))
    if not isinstance(name, str) or registry.is_registered("method", name):
        return None
    return PRESETS.get(normalise(name))
