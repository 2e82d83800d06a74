"""Exports the model that a site holds."""

import re
from collections import Counter
from dataclasses import asdict
from functools import partial
from hashlib import sha256
from pathlib import Path

import torch
from torch import Tensor

from fedgen.basics.json_types import Json
from fedgen.contracts import Block, Samples
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.federation.components import Components
from fedgen.federation.model.stored_module import module_with
from fedgen.files.folders import data_folder
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.joined import START
from fedgen.plugins.sites.client.offer import Offer, RunManifest, parse_offer
from fedgen.plugins.sites.client.peer import PeerState
from fedgen.plugins.sites.client.site import Site
from fedgen.plugins.sites.client.states import round_of
from fedgen.plugins.sites.rare_categories import check_no_rare_categories
from fedgen.server.exports.export_model import (
    NOTICE,
    NOTICE_OF_NOISE,
    check_new_folder,
    standard_network,
    training_of,
    write_model,
)
from fedgen.server.exports.private_card import public_metrics
from fedgen.server.exports.rare_categories import category_rows
from fedgen.server.run.resuming.run_record import own_models_have_noise
from fedgen.server.run.trained.trained_model import TrainedModel, with_settings
from fedgen.server.store.privacy_guarantee import COMMON, spent_in, total_epsilon
from fedgen.server.store.privacy_guarantee import OWN as OWN_MODELS
from fedgen.settings.experiment import Experiment

WHO_HAS_A_MODEL = (
    "gossip peers have one, as do clients of personalised methods, and all sites once a server has distributed one"
)


def export_own_model(site: Site, folder: Path, with_rare_categories: bool = False) -> Path:
    """Export a site's newest model: the global one that the server has distributed, or its own peer or personal one."""
    check_new_folder(folder)

    # 1. Find the run, and rebuild its components from the offer. That needs none of the site's samples.
    common = site.states.common_model()
    newest = None if common else site.states.newest_run()
    if common is None and newest is None:
        raise SettingError(f"{site.file.path} has no model of its own yet; {WHO_HAS_A_MODEL}")
    if common:
        manifest = common.manifest
    else:
        assert newest is not None
        manifest, token = newest
    experiment = parse_offer(manifest.offer, site.file)
    if not with_rare_categories:
        check_no_rare_categories(manifest.offer, partial(_count_categories, site, manifest.offer, experiment))
    preparation = manifest.offer.reading
    components = Components(experiment, preparation.example_data, torch.tensor(manifest.counts), None)

    # 2. Take the model's weights, with what is known of its training, its metrics and its privacy.
    if common:
        row = common.row
        training = training_of(experiment, common.rounds, state="as distributed by the server")
        # The prefix "own_" marks what this site has measured, so the server's metrics must not imitate it.
        claimed = (common.facts.get("metrics") or {}).items()
        metrics = {name: value for name, value in claimed if not re.match(r"(?i)[\W_]*own(?![a-z])", name)}
        metrics |= {f"own_{name}": value for name, value in (common.facts.get("here") or {}).items()}
        privacy = _guarantee(site, components, COMMON)
    else:
        stored = site.states.load_state(manifest.run, token)
        if START not in stored and "state/model" not in stored:
            raise SettingError(
                f"{site.file.path}: the global model is the server's, which can send it; {WHO_HAS_A_MODEL}"
            )
        row = _own_row(components, stored, manifest.offer.names.index(site.file.name), preparation)
        metrics = {}
        training = training_of(experiment, round_of(token) + 1, state="as the peer has it")
        privacy = _guarantee(site, components, OWN_MODELS) if own_models_have_noise(components) else {}

    # 3. Convert it to a network that loads without fedgen.
    tensors = components.to_state_dict(row)
    module = module_with(experiment, preparation.example_data, tensors, str(site.file.path))
    preparation = with_settings(preparation, experiment)
    trained = TrainedModel(module, preparation, data_folder(site.file.keys.data_dir))
    files, described = standard_network(trained)
    if not described:
        raise SettingError("torch.export cannot trace the model, so that it would not load without fedgen")

    # 4. Describe its origin. The server's claim of privacy stays apart from the site's own guarantee. With a guarantee,
    # metrics of the site's samples are left out, as the noise does not cover them.
    training["sha256"] = sha256(row.contiguous().numpy().tobytes()).hexdigest()
    origin: dict[str, Json] = {
        "client": None if common else site.file.name,
        "notice": NOTICE_OF_NOISE if privacy else NOTICE,
        "privacy": privacy or "none",
        "data": {**(_learned_from(manifest) if common else {"dataset": site.file.name}), "sha256": None},
        **({"by_server": {"privacy": common.facts.get("privacy") or "none"}} if common else {}),
        "metrics": public_metrics(metrics, ("test",)) if privacy else metrics,
        "training": training,
    }
    return write_model(folder, trained, (files, described), origin, manifest.offer.columns)


def _count_categories(site: Site, offer: Offer, experiment: Experiment) -> Counter[tuple[str, str]]:
    dataset = site.samples_for(offer, experiment).dataset
    return category_rows(dataset, dataset.x)


def _learned_from(manifest: RunManifest) -> dict[str, Json]:
    """Return the participants and their number of samples, which is an estimate for late joiners."""
    presumed = sum(manifest.counts[client] for client in manifest.later)
    samples = {"training": sum(manifest.counts) - presumed, **({"presumed": presumed} if presumed else {})}
    return {"dataset": ", ".join(manifest.offer.names), **samples}


def _guarantee(site: Site, components: Components, covers: str) -> dict[str, Json]:
    """Return the guarantee of a site's whole ledger, or {} if any answer had no noise or was sent before the ledger.

    The server and other peers can put the answers of any run into a model. The sample counts in the answer to an offer
    are public, as the consent page says.
    """
    spent = [kind for answer in site.states.ledger.answers() if answer.kind != "offer" for kind in answer.spent]
    if not spent or not all(kind.multiplier for kind in spent) or site.states.legacy_epsilon():
        return {}
    section = components.experiment.privacy
    releases: list[Json] = [asdict(kind) for kind in spent_in({"releases": [asdict(kind) for kind in spent]})]
    unit = "sample" if any(kind.unit == "sample" for kind in spent) else "participant"
    epsilon = total_epsilon([{"releases": releases}], section.delta, [unit])
    return {
        "noise": section.noise,
        "epsilon": epsilon,
        "delta": section.delta,
        "releases": releases,
        "covers": [covers],
        "site": site.file.name,
    }


def _own_row(components: Components, tensors: Tensors, client: int, preparation: Preparation) -> Tensor:
    """Return the flat model in a site's stored state: that of a gossip peer, or its personalised model."""
    if START not in tensors:
        return components.for_evaluation(PeerState.of(tensors).state)["model"]
    state = {name: value for name, value in tensors.items() if name != START}
    example_data = preparation.example_data
    samples = Samples.of(example_data.x[:1, None], example_data.y[:1, None])
    one = torch.ones(1, dtype=torch.int64)
    block = Block(torch.tensor([client]), tensors[START], samples, one, state, 0, components.streams)
    return components.method.personalised_models(block)[0]
