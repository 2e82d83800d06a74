"""FedSyn's default networks, and the defaults that follow from a GAN's networks."""

from collections.abc import Mapping

from fedgen.basics.json_types import Table
from fedgen.files.keys import get
from fedgen.settings.changes import as_plain_table
from fedgen.settings.choice import Choice, name_of, with_suggested_optimizer
from fedgen.settings.predicates import Tables, may_replay

NETWORKS = "classwise_mlp"
LATENT = 16
OPTIMIZER = {"name": "adam", "lr": 3e-3, "beta1": 0.0, "beta2": 0.99}
STEPS = 12
"""FedSyn's default networks, with the settings that were chosen together with them on validation data."""

CONDITIONAL_OBJECTIVES = ("adc", "acgan", "projection")

TABLES = ("model", "training", "privacy")
"""The tables that decide whether an experiment gets the default networks."""


def with_gan_defaults(tables: Mapping[str, object]) -> Table:
    """Return the tables with the latent size and objective that suit the networks, unless they name others.

    >>> with_gan_defaults({"model": {"name": "gan", "networks": "gaussian_residual", "objective": "acgan"}})["model"]
    {'latent': 128, 'objective': 'acgan', 'name': 'gan', 'networks': 'gaussian_residual'}
    """
    model = tables.get("model")
    if not isinstance(model, Mapping):
        return dict(tables)
    defaults: Table
    if model.get("name") == "gan" and model.get("generator"):
        defaults = {"objective": "non_saturating"}
    elif name_of(model.get("networks")) == "gaussian_residual":
        defaults = {"latent": 128, "objective": {"name": "adc", "adjusted": True, "penalty": 0.02, "guidance": 0.3}}
    else:
        return dict(tables)
    objective = model.get("objective")
    if isinstance(objective, Mapping) and "name" not in objective:
        model = {**model, "objective": Choice.model_validate(defaults["objective"]).model_dump() | dict(objective)}
    return {**tables, "model": {**defaults, **model}}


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
    """Return the tables with FedSyn's default networks and their settings, where these apply and are not written.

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
