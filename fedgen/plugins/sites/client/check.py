"""`fedgen site check`: a dry run of an offer on the site's own data, without the network."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from time import perf_counter

import torch

from fedgen import registry
from fedgen.basics.arrays import Array
from fedgen.basics.column_summary import lines
from fedgen.clients.cohort import BlockClients, ExchangeInputs, compute_updates
from fedgen.data.hub_models import package
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.data.client_split import ClientSplit
from fedgen.federation.samples import Loaded
from fedgen.plugins.sites.client.gate import Gate
from fedgen.plugins.sites.client.offer import SHOWN_DIGITS, Offer, Refused, parse_offer, pretrained_in, validate_offer
from fedgen.plugins.sites.client.samples import on_site_device
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.tables.overview import summaries
from fedgen.plugins.tables.schema import Schema, schema_of

LOW_END_FRACTION = 0.02
"""If all values lie within this fraction of the declared range from its lower end, the unit may be wrong."""


@dataclass(frozen=True)
class Trial:
    """The result of a dry run: sample counts, remarks on the data, and the size and time of one round's answer."""

    offer: Offer
    gate: Gate
    training: int
    tested: int
    remarks: tuple[str, ...]
    sent_bytes: int
    seconds: float

    @property
    def sentences(self) -> Iterator[str]:
        yield f"Experiment {self.offer.digest[:SHOWN_DIGITS]}: {self.samples}."
        yield from self.remarks
        done = "Computed a trial answer" if self.gate.collects_statistics else "Trained a round from random weights"
        yield f"{done}: it would send {self.sent_bytes:,} bytes."

    @property
    def samples(self) -> str:
        if self.gate.collects_statistics:
            return f"{self.training:,} rows"
        return f"{self.training:,} training samples, {self.tested:,} held out for evaluation"


def check(site: Site) -> Iterator[str]:
    """Yield the report of a dry run of the newest offer, or a hint if there is none yet. Raises SettingError."""
    offer = site.states.newest_offer()
    if offer is None:
        site.file.check_data()
        yield (
            f"{site.file.data} exists. The first experiment that the server offers determines how it is read: run "
            "`fedgen site join`, and check again."
        )
    else:
        yield from try_offer(site, offer).sentences


def check_models_are_here(site: Site, offer: Offer) -> None:
    """Raise SettingError if a dry run would download a model that no operator has accepted."""
    try:
        models = [*pretrained_in(offer, parse_offer(offer, site.file))]
    except Refused:  # `try_offer` reports the refusal
        return
    for name, revision in models:
        if not registry.is_pretrained(name) or Path(name).is_dir():
            continue
        cached = package("huggingface_hub").try_to_load_from_cache(name, "config.json", revision=revision)
        if not isinstance(cached, str):
            download = shlex.join(["hf", "download", name, "--revision", revision or "main"])
            raise SettingError(
                f"experiment {offer.digest[:SHOWN_DIGITS]} names the model {name!r}, which is not on this machine; "
                f"`{download}` fetches it, and so does `fedgen site accept`"
            )


def try_offer(site: Site, offer: Offer) -> Trial:
    """Read the data and compute one answer as the offer specifies. Raises SettingError at the first problem."""
    site.file.check_data()
    try:
        experiment = on_site_device(validate_offer(offer, site.file), site.file.keys)
    except Refused as refusal:
        raise SettingError(
            f"{site.file.path} does not allow experiment {offer.digest[:SHOWN_DIGITS]}: {refusal}"
        ) from refusal
    samples = site.samples_for(offer, experiment)
    dataset = samples.dataset
    remarks = [*dataset.remarks]
    if dataset.schema is not None:
        x = (dataset.x if dataset.scaling is None else dataset.scaling.restored(dataset.x)).numpy()
        schema = schema_of(dataset)
        # the declared ranges come from the server, so summarise the values without them
        unbounded = tuple(replace(column, low=None, high=None) for column in schema.columns)
        remarks += lines(summaries(replace(schema, columns=unbounded), x, dataset.y.numpy()))
        remarks += unit_warnings(schema, x)
    client = offer.names.index(site.file.name)
    counts = torch.full((len(offer.names),), len(samples.training))
    client_split = ClientSplit.of_client(client, samples.training, samples.test, counts, None)
    federation = Federation(experiment, Loaded.of(samples.dataset), client_split)
    method = federation.method
    inputs = ExchangeInputs(0, method.broadcast(method.initial_state(0), 0))
    started = perf_counter()
    sent = compute_updates(federation, inputs, BlockClients(torch.tensor([client]), {}))
    if sent.failed:
        raise SettingError(f"training failed here: {sent.failed[client]}")
    gate = site.gate_for(federation, client)
    sizes = len(samples.training), len(samples.test)
    return Trial(offer, gate, *sizes, tuple(remarks), sent.rows[0].nbytes, perf_counter() - started)


def unit_warnings(schema: Schema, x: Array) -> Iterator[str]:
    """Yield a warning for each declared column of x[s, d] that seems to be in another unit.

    That is the case if nearly all values lie outside the usual range, or all lie at the lower end of the declared one.
    """
    for column in schema.columns:
        if not column.declared or column.kind != "number" or column.low is None or column.high is None:
            continue
        low, high = column.usual or (column.low, column.high)
        values = x[:, column.first]
        outside = int(((values < low) | (values > high)).sum())
        end = low + LOW_END_FRACTION * (high - low)
        if outside > 0.9 * len(values):
            yield (
                f"Column {column.name!r}: {outside:,} of {len(values):,} numbers are not between {low:g} and {high:g}, "
                "as the schema declares. Is it in another unit?"
            )
        elif values.min() < values.max() < end:
            yield (
                f"Column {column.name!r}: all numbers are below {end:g}, and the schema declares {low:g} to {high:g}. "
                "Is it in another unit?"
            )
