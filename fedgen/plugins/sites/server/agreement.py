"""Turns an experiment and a list of sites into an offer, and their replies into a run manifest."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import mean
from typing import Any

import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.basics.scaling import Scalings
from fedgen.contracts.dataset import Dataset
from fedgen.data.preparation import Preparation
from fedgen.derived_defaults import apply_defaults
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.data.label_counts import Holdings
from fedgen.federation.data.scaling_constants import is_private
from fedgen.federation.defaults.hub_revisions import pin_revisions
from fedgen.federation.samples import Loaded, load_dataset
from fedgen.files.keys import get
from fedgen.migrations.stored_toml import stored_experiment
from fedgen.network.topology.round_graphs import network_of
from fedgen.plugins.sites.client.keys import public_key
from fedgen.plugins.sites.client.offer import Offer, RunManifest
from fedgen.plugins.sites.client.request import LABEL_COUNTS, Answer, Request, version_mismatch, versions
from fedgen.plugins.sites.server.answers import SiteTransport, by_reason
from fedgen.plugins.sites.server.sites_file import SitesFile
from fedgen.plugins.tables.inference.rare_categories import reading_sample
from fedgen.server import experiment_file
from fedgen.server.exports.rare_categories import category_rows
from fedgen.server.store.old_formats import has_merged_categories
from fedgen.settings.choice import Choice
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.label_kinds import WITH_KIND
from fedgen.settings.runtime_sections import RuntimeSection, TrackingSection
from fedgen.version import __version__
from fedgen.wire import bundle


@contextmanager
def explaining_client_count() -> Iterator[None]:
    """Extend a SettingError about `data.clients` with a note on where that number comes from."""
    try:
        yield
    except SettingError as error:
        if "data.clients" not in str(error):
            raise
        raise SettingError(f"{error} (data.clients is the number of names in the file of --sites)") from error


@explaining_client_count()
def for_sites(experiment: Experiment, file: SitesFile) -> Experiment:
    """Return the experiment with the sites' data as its data set and partition. Refuses repeatable noise."""
    if experiment.privacy.noise == "repeatable":
        raise SettingError(
            'privacy.noise = "repeatable" protects nobody from a server that knows the seed; leave it out with --sites'
        )
    names = file.keys.names
    data = {
        "dataset": {"name": "sites", "names": [*names]},
        "partition": "iid",
        "feature_skew": "none",
        "clients": len(names),
        "validation": 0.0,
    }
    set_keys = experiment.federation.model_fields_set
    if experiment.federation.has_default_cohort:
        set_keys = set_keys - {"cohort"}
    star = experiment.federation.mode == "star"
    defaults: dict[str, object] = {"cohort": 1.0, "min_clients": file.keys.fewest} if star else {}
    return with_values(
        experiment,
        data=data,
        training={"block": 1},
        federation={key: value for key, value in defaults.items() if key not in set_keys},
        runtime={"sites": str(file.path)},
    )


def own_samples(
    experiment: Experiment, file: SitesFile, accepted: Offer | None = None, stored_sha256: str = ""
) -> Dataset:
    """Load the server's test samples, which also define how sites read theirs, and its validation samples.

    A run that has begun keeps the kind of labels and the merged categories of the offer that its sites have `accepted`.
    Validation samples get the scaling of the test samples. A run with the fault `validation_at_sites` keeps its own,
    which are scaled by their own statistics or not at all; the `stored_sha256` of its samples tells which.
    """
    began_merged = accepted is not None and has_merged_categories(accepted.preparation, accepted.columns)
    experiment = _with_default_scaling_of_sites(experiment)

    def load(key: str, chosen: Choice, **data: bool) -> Dataset:
        began_with_classes = accepted is not None and get(accepted.preparation, "targets.kind") == "classes"
        if began_with_classes and chosen.name in WITH_KIND and chosen.params["kind"] == "auto":
            chosen = Choice.model_validate({**chosen.model_dump(), "kind": "classes"})
        with reading_sample(not began_merged):
            return _load_server_samples(with_values(experiment, data=data), file, key, chosen)

    test = load("test", file.keys.test)
    if accepted is not None and (omitted := _omitted_scalings(accepted, test)):
        experiment = with_values(experiment, data=dict.fromkeys(omitted, True))
        test = load("test", file.keys.test)
    if accepted is not None and began_merged:
        test = replace(test, intake=accepted.reading.intake)
    if file.keys.validation is None:
        return test

    # Scale this file only if the test file is scaled. A resumed run knows only that outcome, and must read equal bits.
    # With "weights", both files get the constants of the start weights anyway.
    decision = {} if experiment.data.standardise == "weights" else {"standardise": test.is_standardised}
    validation = load("validation", file.keys.validation, **decision)
    if (validation.classes, validation.input_shape) != (test.classes, test.input_shape):
        raise SettingError(f"{file.path}: validation has other columns or classes than test; give both the same")
    if not stored_sha256:
        validation = _scaled_like(validation, test)
    elif _with_validation(test, validation).sha256 != stored_sha256:
        validation = load("validation", file.keys.validation, standardise=not test.is_standardised)
    return _with_validation(test, validation)


def count_own_categories(experiment: Experiment, file: SitesFile) -> Counter[tuple[str, str]] | None:
    """Return {(column, category): its test and validation rows} of the server's table; None if it has a schema."""
    plain = with_values(experiment, data={"encoder": None})
    rows = Counter[tuple[str, str]]()
    for key, chosen in (("test", file.keys.test), ("validation", file.keys.validation)):
        if chosen is None:
            continue
        table = Choice.model_validate(chosen.params["dataset"]) if chosen.name == "encoded" else chosen
        with reading_sample():
            dataset = _load_beside_file(plain, file, key, table)
        if key == "test" and dataset.schema and dataset.schema.declared:
            return None
        rows += category_rows(dataset, torch.cat([dataset.x, dataset.test_x]))
    return rows


def _with_validation(test: Dataset, validation: Dataset) -> Dataset:
    return replace(test, x=validation.test_x, y=validation.test_y)


def _scaled_like(dataset: Dataset, other: Dataset) -> Dataset:
    own, wanted = dataset.scaling, other.scaling
    if (own and own.record()) == (wanted and wanted.record()):
        return dataset
    samples = own.restored(dataset.test_x) if own else dataset.test_x
    return replace(dataset, test_x=wanted.scaled(samples) if wanted else samples)


def _with_default_scaling_of_sites(experiment: Experiment) -> Experiment:
    """Switch the default scaling off under privacy, secure sums and `compute_loss`. A schema hides all statistics."""
    experiment = with_values(experiment, data={"measure_targets": False})
    if not (is_private(experiment) or experiment.privacy.sums == "secure" or experiment.training.compute_loss):
        return experiment
    unset = [key for key in ("standardise", "standardise_targets") if getattr(experiment.data, key) == "default"]
    return with_values(experiment, data=dict.fromkeys(unset, False))


def _omitted_scalings(accepted: Offer, test: Dataset) -> list[str]:
    """Return the settings whose scaling the sites have, although the stored run of 0.10 has recorded them as false."""
    is_omitted = {
        "standardise": get(accepted.preparation, "scaling") and test.scaling is None,
        "standardise_targets": get(accepted.preparation, "targets.scaling") and test.target_scaling is None,
    }
    return [key for key, value in is_omitted.items() if value]


def _load_beside_file(experiment: Experiment, file: SitesFile, key: str, chosen: Choice) -> Dataset:
    """Load the data set under `key` in the server's file. Raises SettingError."""
    paths = {key: file.beside(value) for key, value in chosen.params.items() if isinstance(value, str) and value}
    existing = {key: str(path) for key, path in paths.items() if path.exists()}
    data = {"dataset": {**chosen.model_dump(), **existing}, "partition": "iid"}
    try:
        return load_dataset(pin_revisions(with_values(experiment, data=data))).dataset
    except SettingError as error:
        reason = (
            str(error).replace("data.dataset", key).replace("; looked for ", f"; looked for it beside {file.path}, ")
        )
        raise SettingError(f"{file.path}: {reason}") from error


def _load_server_samples(experiment: Experiment, file: SitesFile, key: str, chosen: Choice) -> Dataset:
    """Load such a data set with all its samples as test samples."""
    dataset = _load_beside_file(experiment, file, key, chosen)
    return replace(
        dataset,
        test_x=torch.cat([dataset.x, dataset.test_x]),
        test_y=torch.cat([dataset.y, dataset.test_y]),
        domain=None,
        test_domain=None,
        domains=(),
        client=None,
        clients=(),
        columns={},
        places=None,
        model_scaling=Scalings(),  # sites scale their samples instead, by constants that they check
    )


@explaining_client_count()
def offer_of(experiment: Experiment, dataset: Dataset, is_new_run: bool = False) -> Offer:
    """Build the offer. Every "auto" is resolved here, so that all sites use the same values.

    `is_new_run` is true for a new run, which the method may refuse.
    """
    ones = torch.ones(experiment.data.clients, dtype=torch.int64)
    components = Components(apply_defaults("start", experiment), dataset, ones, None)
    if is_new_run:
        components.method.check_new_run()
    resolved = components.experiment
    names = tuple(experiment.data.dataset.params["names"])
    overrides = {"runtime": RuntimeSection().model_dump(), "tracking": TrackingSection().model_dump()}
    if resolved.gossip.topology.name == "file":  # only the server has the file
        graph = network_of(resolved, names).contacts(0)
        edges = sorted(graph.to_directed().edges)
        overrides["gossip"] = {"topology": {"name": "file", "edges": edges, "directed": graph.is_directed()}}
    text = experiment_file.dump(with_values(resolved, **overrides))
    schema = dataset.schema
    return Offer(
        experiment=text,
        preparation=Preparation.of(dataset).record(),
        columns={} if schema is None else schema.record(dataset.scaling),
        names=names,
    )


@dataclass(frozen=True)
class Roster:
    """The run manifest, and the versions of fedgen and torch at each site."""

    manifest: RunManifest
    versions: Mapping[str, Mapping[str, str]]

    def record(self) -> dict[str, Json]:
        """Return the contents of sites.json."""
        return {"charter": self.manifest.record(), "versions": {name: {**each} for name, each in self.versions.items()}}

    @classmethod
    def of(cls, record: Mapping[str, Any]) -> Roster:
        """Parse the contents of sites.json. Raises KeyError or TypeError."""
        return cls(RunManifest.of(record["charter"]), record["versions"])

    @property
    def remarks(self) -> list[str]:
        """The warnings about differing package versions."""
        here = {"fedgen": __version__, "torch": torch.__version__}
        return [
            f"{name} has {package} {version}, and the server {here[package]}: its numbers may differ in the last bits"
            for name, packages in self.versions.items()
            for package, version in packages.items()
            if here.get(package) != version
        ]


POLL_S, MAX_POLL_S = 2.0, 15.0
"""The first and the longest interval between offers to missing sites. It grows, as each offer rereads the data."""


def gather_sites(
    offer: Offer, transport: SiteTransport, file: SitesFile, run: str, say: Callable[[str], None]
) -> Roster:
    """Send the offer until all awaited sites have joined. Raises FedgenError if one refuses or is too late.

    Sites that may join later are assumed to have the average number of samples.
    """
    request = bundle({"kind": "offer", "offer": offer.record()}, {})
    replies: dict[str, Mapping[str, Any]] = {}
    deadline = time.monotonic() + file.keys.join_timeout_s
    pause = POLL_S
    awaited = {*offer.names} - {*file.keys.later}

    while awaited - replies.keys():
        missing = [name for name in offer.names if name not in replies]
        connected = {*transport.present()}
        reasons = {name: "not connected" for name in missing if name not in connected}
        refusals = []
        requests = {
            name: Request(request, {"client": offer.names.index(name), **versions()})
            for name in missing
            if name in connected
        }

        # A refusal ends the run only if its site is awaited. Any other site can still join later.
        for name, answer in transport.ask(requests, file.keys.answer_timeout_s, lambda: None):
            if isinstance(answer, Answer) and "samples" in answer.reply:
                replies[name] = check_reply(name, answer.reply)
            elif isinstance(answer, Answer) and "refused" in answer.reply and name in awaited:
                refusals.append(f"{name} does not take part: {answer.reply['refused']}")
            else:
                reasons[name] = waiting_reason(answer)
        if refusals:
            raise FedgenError("\n".join(refusals))

        if awaited & reasons.keys():
            summary = by_reason({name: reasons[name] for name in missing if name in awaited & reasons.keys()})
            if time.monotonic() > deadline:
                raise FedgenError(
                    f"not every site has joined within join_timeout_s ({summary}); one whose process ends when it "
                    f"is asked may have an earlier version of fedgen than the server's {__version__}"
                )
            say(f"waiting for {summary}")
            time.sleep(pause)
            pause = min(1.3 * pause, MAX_POLL_S)

    return _roster_of(offer, file, run, replies)


def _roster_of(offer: Offer, file: SitesFile, run: str, replies: Mapping[str, Mapping[str, Any]]) -> Roster:
    """Build the roster from the replies to the offer, with average counts for the sites that have not replied."""
    average = {key: round(mean(int(reply[key]) for reply in replies.values())) for key in ("samples", "tested")}
    by_client = [replies.get(name, average) for name in offer.names]

    are_revealed = all(LABEL_COUNTS in reply for reply in by_client)
    label_counts = tuple(tuple(reply[LABEL_COUNTS]) for reply in by_client) if are_revealed else None
    counts = tuple(int(reply["samples"]) for reply in by_client)
    tested = tuple(int(reply["tested"]) for reply in by_client)

    packages = {name: {key: str(reply.get(key)) for key in ("fedgen", "torch")} for name, reply in replies.items()}
    absent = tuple(client for client, name in enumerate(offer.names) if name not in replies)
    manifest = RunManifest(offer, run, counts, tested, label_counts, keys_of(offer, file), absent)
    return Roster(manifest, packages)


def keys_of(offer: Offer, file: SitesFile) -> tuple[str, ...]:
    """Return the sites' public keys if the experiment needs them. Raises SettingError if one is missing."""
    if not stored_experiment(offer.experiment).end_to_end_encrypted:
        return ()
    for path in file.public_keys.values():
        public_key(path)
    return tuple(path.read_text("utf-8").strip() for path in file.public_keys.values())


def waiting_reason(answer: Answer | str) -> str:
    """Return why a site has not joined yet."""
    if isinstance(answer, str):
        return answer
    return str(answer.reply.get("waiting") or answer.reply.get("failed") or "it sends an unexpected answer")


def check_reply(name: str, reply: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a site's reply to an offer. Raises FedgenError if it is invalid or from another version."""
    if other := version_mismatch(reply, name, "the server"):
        raise FedgenError(other)
    counts = [reply.get(key) for key in ("samples", "tested")]
    if not all(isinstance(count, int) and count >= 0 for count in counts) or not counts[0]:
        raise FedgenError(f"{name} reports no number of samples")
    return reply


class ServerFederation(Federation):
    """The federation of a server that has only its own samples, and the counts that the sites have reported."""

    @cached_property
    def real_indices(self) -> Tensor:
        return self.client_split.held_out

    @property
    def data_distribution(self) -> Holdings:
        counts = self.client_split.class_counts
        known = () if counts is None else self.dataset.classes
        counts = torch.zeros(len(self.shards), 0, dtype=torch.int64) if counts is None else counts
        return Holdings(self.dataset.kind, known, counts, self.client_split.counts, owners=self.owners)


@explaining_client_count()
def build_server_federation(
    experiment: Experiment, dataset: Dataset, manifest: RunManifest, has_validation: bool = False
) -> Federation:
    """Build the server's federation from its own samples and the counts that the sites have reported.

    `has_validation` says whether the server has samples for validation and for rules that need a root data set.
    """
    client_split = ClientSplit.of_server(
        held_out=torch.arange(len(dataset.y) if has_validation else 0),
        counts=torch.tensor(manifest.counts),
        test_counts=torch.tensor(manifest.tested),
        class_counts=None if manifest.held is None else torch.tensor(manifest.held),
        owners=manifest.offer.names,
        has_exact_counts=not manifest.later,
    )
    return ServerFederation(experiment, Loaded.of(dataset), client_split)
