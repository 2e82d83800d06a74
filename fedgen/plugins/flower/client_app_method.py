"""Unchanged Flower apps: a `ClientApp` as the clients of an experiment, or a whole app with its `ServerApp`.

Under the method `flower`, `model.name` must build the app's network, which fedgen evaluates on the test set of
`data.dataset`. An app that trains on all of that data set's training samples needs `data.validation = 0`. fedgen sends
no evaluate messages, and discards changes to buffers that are not statistics.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from importlib import import_module
from math import isfinite
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import AfterValidator, Field
from torch import Tensor

from fedgen.basics.notes import Topic
from fedgen.contracts import Block, Broadcast, Update
from fedgen.contracts.method import Traits
from fedgen.custom.state_tree import read_tree, write_trees
from fedgen.errors import FedgenError, SettingError, suggest
from fedgen.methods.sgd import LocalSgd
from fedgen.registry import register
from fedgen.training.fit import module_at


def flatten_config(config: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Join the keys of nested tables with dots, as Flower does. Raises ValueError for a value that Flower rejects.

    >>> flatten_config({"solver": {"rate": 0.1}, "steps": 2})
    {'solver.rate': 0.1, 'steps': 2}
    """
    flat: dict[str, Any] = {}
    for key, value in config.items():
        name = prefix + key.strip("\"'")  # --set splits a quoted key at its dots
        if not isinstance(value, Mapping | int | float | str):
            raise ValueError(f"a boolean, a number or a string for {name}")
        flat |= flatten_config(value, f"{name}.") if isinstance(value, Mapping) else {name: value}
    return flat


def _check_config(config: dict[str, Any]) -> dict[str, Any]:
    flatten_config(config)
    return config


Config = Annotated[dict[str, Any], AfterValidator(_check_config)]


@register("method", "flower")
@dataclass(frozen=True, kw_only=True)
class FlowerClients(LocalSgd):
    """A Flower ClientApp loads each client's data and trains; fedgen attacks, aggregates and evaluates.

    The app gets the messages of Flower's FedAvg, with the state dict of `model.name`, and the `node_config` of Flower's
    simulation. It may reply with some of the arrays. Its `num-examples` is the weight of the update, and its
    `Context.state` is kept between rounds.

    Source: none; the algorithm is that of the app.
    """

    app: Annotated[str, Field(description="the ClientApp, as 'module:attribute'")] = "client_app:app"
    run_config: Annotated[Config, Field(description="`Context.run_config`")] = field(default_factory=dict)
    config: Annotated[Config, Field(description="entries of each message's config, beside `server-round`")] = field(
        default_factory=dict
    )
    # The app has an optimiser of its own.
    traits: ClassVar[Traits] = Traits(own_data=True, suggested={"optimizer": {"name": "sgd"}}, tolerates_errors=True)

    def __post_init__(self) -> None:
        self._load()

    def _load(self) -> Any:
        from fedgen.plugins.flower.loading import load_component

        return load_component("training.method.app", self.app)

    def notes(self) -> Sequence[str]:
        from fedgen.plugins.flower.loading import unmentioned_keys
        from fedgen.plugins.flower.private import may_evaluate

        whole = "`fedgen run APP_FOLDER` runs the whole app"
        notes: list[str] = []
        if keys := unmentioned_keys(flatten_config(self.run_config), self.app):
            notes.append(
                Topic.ARGUMENTS.warning(
                    f"the ClientApp's code does not mention {', '.join(keys)} of training.method.run_config; what a "
                    f"ServerApp would send belongs in training.method.config, and {whole}"
                )
            )
        if may_evaluate(self._load()):
            notes.append(f"fedgen evaluates model.name on data.dataset, and sends no evaluate messages; {whole}")
        module = self.learner.model.skeleton
        buffers = [name for name, buffer in module.named_buffers() if buffer.is_floating_point()]
        if constants := [name for name in buffers if name in module.state_dict() and name not in self.layout.shapes]:
            notes.append(
                Topic.MODULE_STATE.warning(
                    f"changes that the ClientApp makes to the buffers {', '.join(constants[:5])} are discarded; to "
                    "aggregate them, list their names in an attribute `statistics` of their module"
                )
            )
        return notes

    def local_steps(self, counts: Tensor, planned: Callable[[Tensor], Tensor]) -> Tensor:
        """The app's data and loop are unknown, so all clients take equally long."""
        return torch.ones_like(counts, dtype=torch.float64)

    def client_update(self, broadcast: Broadcast, block: Block) -> Update:
        from fedgen.plugins.flower import messages

        model = self.learner.model
        app = self._load()
        run_config = flatten_config(self.run_config)

        # The app trains one client at a time, from that client's model and with the state that it has kept.
        rows, replies = [], []
        for row, client in enumerate(block.clients.tolist()):
            module = module_at(model, block.start[row])
            config = {**flatten_config(self.config), "server-round": block.round + 1}  # Flower counts from 1
            state = messages.records_of(read_tree(block.client_state, row))
            context = messages.context_of(client, self.run_info.clients, state, run_config)
            with model.guard_frozen(f"the Flower app {self.app!r}", module):
                sent = module.state_dict()
                reply = messages.train(app, sent, config, context, block.streams.seed_for("fit", client, block.round))
                try:
                    module.load_state_dict(sent | reply.tensors)  # the reply may omit arrays
                except RuntimeError as error:
                    why = " ".join(str(error).split())
                    raise FedgenError(f"the arrays of {self.app!r} do not fit model.name ({why})") from None
            rows.append(model.row_of(module))
            replies.append(reply)

        updates = torch.stack(rows).sub_(block.start)
        weights = torch.tensor([reply.examples for reply in replies], dtype=torch.float64)
        client_state = write_trees([reply.state for reply in replies], block.client_state, model.device)

        # A metric is kept if every client reports a finite value. The loss is kept anyway, as it shows divergence.
        metrics = {}
        for name in replies[0].metrics:
            values = [reply.metrics.get(name) for reply in replies]
            if all(value is not None and (isfinite(value) or name == "train_loss") for value in values):
                metrics[name] = torch.tensor(values, dtype=torch.float32, device=model.device)
        return Update(updates, weights, client_state, metrics)


def rounds_key(params: Mapping[str, Any]) -> tuple[str, int] | None:
    """Return the key of an app's configuration that holds its number of rounds, with its value."""
    config = flatten_config(params.get("app_config", {})) | flatten_config(params.get("run_config", {}))
    named = (key for key in config if re.search(r"(^|\.)((num|n|total)[-_])?(server[-_])?rounds$", key))
    return next(((key, config[key]) for key in named if type(config[key]) is int and config[key] > 0), None)


def _implied_settings(params: Mapping[str, Any]) -> dict[str, dict[str, object]]:
    try:
        _, rounds = rounds_key(params) or ("", 1)
    except AttributeError, ValueError:  # the check of the parameters explains it
        rounds = 1
    return {
        "data": {"dataset": "app", "validation": 0.0},
        "training": {"block": 1, "engine": "sequential"},
        "federation": {"rounds": rounds, "cohort": 1.0, "evaluate_every": 1},
    }


@register("method", "flower_app")
@dataclass(frozen=True, kw_only=True)
class FlowerApp(LocalSgd):
    """A whole Flower app, whose ServerApp runs the rounds; `fedgen run APP_FOLDER` sets it from pyproject.toml.

    Source: none; the algorithm is that of the app.
    """

    server_app: Annotated[str, Field(description="the ServerApp, as 'module:attribute'")] = "server_app:app"
    client_app: Annotated[str, Field(description="the ClientApp, as 'module:attribute'")] = "client_app:app"
    app_config: Annotated[Config, Field(description="the app's [tool.flwr.app.config]")] = field(default_factory=dict)
    run_config: Annotated[Config, Field(description="values that replace those of `app_config`")] = field(
        default_factory=dict
    )
    replies: Annotated[
        Literal["auto", "weights", "deltas"],
        Field(description="whether training replies hold weights or their changes; by default, fedgen observes it"),
    ] = "auto"
    traits: ClassVar[Traits] = Traits(gradients=False, own_data=True, own_server=True, implied=_implied_settings)

    def __post_init__(self) -> None:
        import_module("fedgen.plugins.flower.private")  # checks the version of flwr
        known = flatten_config(self.app_config)
        for key, value in flatten_config(self.run_config).items():
            if key not in known:
                raise SettingError(f"run config: [tool.flwr.app.config] has no key {key!r}; {suggest(key, known)}")
            is_misspelt = isinstance(value, str) and re.fullmatch(r"(?i)true|false|[-+.\d][-+.,e\d]*", value)
            if is_misspelt and not isinstance(known[key], str):  # the app would take "False" for true
                raise SettingError(f"run config: {key} is the string {value!r}; write one value, such as 0.5 or false")

    @cached_property
    def config(self) -> dict[str, Any]:
        """The `run_config` of every context."""
        return flatten_config(self.app_config) | flatten_config(self.run_config)

    @cached_property
    def _loaded(self) -> dict[str, Any]:
        return {}

    def load_client(self) -> Any:
        """Return the ClientApp. It is imported once per run, and again in a fork of the ServerApp's process."""
        from fedgen.plugins.flower.loading import importing, load_component

        if self._loaded.get("server's process", os.getpid()) != os.getpid():
            self._loaded.clear()
            torch.set_grad_enabled(True)
            torch.set_default_dtype(torch.float32)
        if "client" not in self._loaded:
            with importing(self.client_app, self.run_info.streams.seed_for("import", 0), afresh=True):
                self._loaded["client"] = load_component("the ClientApp", self.client_app)
        return self._loaded["client"]

    def load_server(self) -> Any:
        """Import the ServerApp. As in Flower's simulation, its process has imported the ClientApp too."""
        from fedgen.plugins.flower.loading import importing, load_component

        self.load_client()
        with importing(self.server_app, self.run_info.streams.seed_for("import", 1), afresh=False):
            return load_component("the ServerApp", self.server_app, server=True)

    def start_server(self) -> Any:
        """Return the ServerApp that will run in this process. Workers should have been started before."""
        self._loaded["server's process"] = os.getpid()
        return self.load_server()
