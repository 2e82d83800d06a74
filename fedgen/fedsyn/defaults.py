"""FedSyn's default networks, with the latent size, optimiser and steps that were chosen with them on validation data.

Settings are read without torch, so this module does not import it.
"""

from collections.abc import Mapping

from fedgen.basics.json_types import Table
from fedgen.files.keys import get
from fedgen.settings.changes import as_plain_table
from fedgen.settings.choice import name_of, with_suggested_optimizer
from fedgen.settings.predicates import Tables, may_replay

NETWORKS = "classwise_mlp"
LATENT = 16
OPTIMIZER = {"name": "adam", "lr": 3e-3, "beta1": 0.0, "beta2": 0.99}
STEPS = 12

CONDITIONAL_OBJECTIVES = ("adc", "acgan", "projection")

TABLES = ("model", "training", "privacy")
"""The tables that decide whether these defaults apply."""


def has_default_networks(tables: Tables) -> bool:
    """Return whether FedSyn trains one conditional generator without privacy, and no other networks are written."""
    if name_of(get(tables, "training.method")) != "fedsyn" or not may_replay(tables):
        return False
    return (
        get(tables, "model.name") == "gan"
        and not get(tables, "model.generator")
        and name_of(get(tables, "model.networks", NETWORKS)) == NETWORKS
        and name_of(get(tables, "model.objective", "adc")) in CONDITIONAL_OBJECTIVES
    )


def with_fedsyn_networks(tables: Table) -> Table:
    """Return the tables with these defaults, where they apply and nothing else is written.

    >>> training = {"method": "fedsyn", "optimizer": {"lr": 0.01}}
    >>> with_fedsyn_networks({"model": {"name": "gan"}, "training": training})["training"]["optimizer"]
    {'name': 'adam', 'lr': 0.01, 'beta1': 0.0, 'beta2': 0.99}
    """
    model, training = tables.get("model"), tables.get("training")
    if not isinstance(model, str | Mapping) or not isinstance(training, Mapping):
        return tables  # a section that is given as an object gets no derived defaults
    if name_of(training.get("method")) != "fedsyn":
        return tables
    if not has_default_networks({name: as_plain_table(tables.get(name, {})) for name in TABLES}):
        return tables
    model = {"networks": NETWORKS, "latent": LATENT, **({"name": model} if isinstance(model, str) else model)}
    training = with_suggested_optimizer(training, OPTIMIZER)
    if training.get("epochs") is None:
        training = {"steps": STEPS, **training}
    return {**tables, "model": model, "training": training}
