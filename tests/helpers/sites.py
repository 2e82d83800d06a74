"""Real participants without a network: every request and answer is the bytes that a network would carry."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from fedgen.clients.cohort import ExchangeInputs
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.keys import write_keys
from fedgen.plugins.sites.client.offer import Offer, RunManifest
from fedgen.plugins.sites.client.request import Answer, Request, training_request
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.site_file import SiteFile
from fedgen.plugins.sites.client.states import CommonModel
from fedgen.plugins.sites.server.agreement import for_sites, offer_of, own_samples
from fedgen.plugins.sites.server.sites_file import SitesFile, SitesKeys
from fedgen.settings.experiment import Experiment
from fedgen.wire import bundle

NAMES = ("basel", "bern", "chur")


class MemoryTransport:
    """Hands every request to its participant at once; away: names of those that are not connected."""

    def __init__(self, sites: dict[str, Site]) -> None:
        self.sites = sites
        self.away: set[str] = set()
        self.silent: set[str] = set()
        self.asked = 0
        self.waited: list[set[str]] = []

    def present(self) -> Collection[str]:
        return self.sites.keys() - self.away

    def ask(
        self,
        requests: Mapping[str, Request],
        timeout_s: float,
        check: Callable[[], None],
        slow: Collection[str] = (),
    ) -> Iterator[tuple[str, Answer | str]]:
        self.waited.append({*requests} - {*slow})
        for name, request in requests.items():
            self.asked += 1
            yield name, self.answered(name, request)

    def answered(self, name: str, request: Request) -> Answer | str:
        if name in self.silent:
            return "no answer within 5 s"
        return self.sites[name].answer(request.common, request.details)

    def close(self) -> None:
        pass


def common_of(transport: MemoryTransport, name: str) -> CommonModel:
    """The model that a participant was given."""
    common = transport.sites[name].states.common_model()
    assert common is not None
    return common


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def lines(keys: Mapping[str, Any]) -> list[str]:
    """As TOML."""
    written = {key: str(value).lower() if isinstance(value, bool) else repr(value) for key, value in keys.items()}
    return [f"{key} = {value}".replace("'", '"') for key, value in written.items()]


def site(folder: Path, name: str, allow: Mapping[str, Any] | None = None, **keys: Any) -> Site:
    """A participant whose file says that its data are NAME.npz."""
    if not (folder / f"{name}.key").exists():
        write_keys(folder / f"{name}.key", folder / f"{name}.pub", name)
    allowed = lines({"experiments": "any", **(allow or {})})
    text = [*lines({"data": f"{name}.npz", **keys}), "[allow]", *allowed]
    return Site(SiteFile.read(write(folder / f"{name}.toml", "\n".join(text) + "\n")), say=lambda sentence: None)


def shared_out(experiment: Experiment, folder: Path) -> MemoryTransport:
    """Participants that hold what the clients of a simulation do."""
    federation = Federation(experiment)
    data = federation.dataset
    for name, shard in zip(NAMES, federation.shards, strict=True):
        np.savez(folder / f"{name}.npz", x=data.x[shard].numpy(), y=data.y[shard].numpy())
    return MemoryTransport({name: site(folder, name, {"tell": ["label_counts", "class_statistics"]}) for name in NAMES})


def sites_file(folder: Path, **keys: Any) -> Path:
    """The server's file; it judges on digits."""
    given = {"names": [*NAMES], "test": "digits", "answer_timeout_s": 5.0, "join_timeout_s": 5.0, **keys}
    return write(folder / "sites.toml", "\n".join(lines(given)) + "\n")


def offer_to(names: Collection[str], test: Any = "digits", **tables: Any) -> Offer:
    """As an honest server makes it."""
    file = SitesFile(Path("sites.toml"), SitesKeys.model_validate({"names": [*names], "test": test}))
    asked = for_sites(Experiment(**{"model": {"name": "logistic"}, **tables}), file)
    return offer_of(asked, own_samples(asked, file))


class Asking:
    """A server that asks the first of its participants for whatever it likes, run: its name, or a letter of it."""

    def __init__(self, site: Site, offer: Offer, run: str = "a", samples: int = 30, **manifest: Any) -> None:
        counts = (samples,) * len(offer.names)
        self.site = site
        self.manifest = RunManifest(
            offer, run * (32 // len(run)), counts, manifest.pop("tested", (0,) * len(counts)), **manifest
        )
        self.reply = self.join().reply
        self.own = {"client": 0, "charter": self.manifest.digest}

    def join(self) -> Answer:
        return self.ask({"kind": "charter", "charter": self.manifest.record()})

    @property
    def federation(self) -> Federation:
        joined = self.site._joined_run(self.manifest.digest, 0)
        assert joined is not None, self.reply
        return joined.federation

    def ask(self, head: Mapping[str, Any], tensors: Tensors | None = None, **own: Any) -> Answer:
        return self.site.answer(bundle(head, tensors or {}), {**getattr(self, "own", {"client": 0}), **own})

    def train(self, round: int = 0, start: float = 0.0, own: Mapping[str, Any] | None = None, **changes: Any) -> Answer:
        """start: added to the model.  changes: of the broadcast that an honest server would send."""
        method = self.federation.method
        cast = method.broadcast(method.initial_state(0), round)
        cast = replace(cast, start=cast.start + start, **changes)
        return self.site.answer(training_request(ExchangeInputs(round, cast)), {**self.own, **(own or {})})
