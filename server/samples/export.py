"""Writes the generator of a run as a folder that others can sample from."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save

from fedgen.basics.json_types import Json
from fedgen.contracts.generators import StandaloneGenerator
from fedgen.custom.short_forms import to_python
from fedgen.errors import SettingError
from fedgen.files.atomic import write_files, write_json
from fedgen.files.local_path import local_path
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.generative.custom_networks import MODULES
from fedgen.generative.labels import normalise_distribution
from fedgen.generative.sampling import Generators, Sampler
from fedgen.server.exports.adapter import export_adapter
from fedgen.server.exports.export_model import check_new_folder, digests_of, export_model, final_metrics, training_of
from fedgen.server.exports.model_card import UNMEASURED, needed_torch, page_of
from fedgen.server.exports.private_card import public_origin
from fedgen.server.exports.rare_categories import check_rare_categories
from fedgen.server.exports.verify import compare, verifying
from fedgen.server.run.result import Result
from fedgen.server.run.resuming.training_code import deferring_training_code
from fedgen.server.run.trained.given_modules import with_given_modules
from fedgen.server.run.trained.trained_model import trains_generator
from fedgen.server.run.trained.without_gpu import also_without_gpu
from fedgen.server.samples import networks, standalone
from fedgen.server.samples.exported import (
    FIRST_OF_ROWS,
    FORMAT,
    GENERATOR,
    JURY,
    SCALING,
    load_generator,
)
from fedgen.server.samples.networks import CODE, PROGRAMS, programs_of
from fedgen.server.samples.trained import UNLABELLED, RunGenerators, generators_of_run
from fedgen.server.store.file_names import CARD, README
from fedgen.server.store.privacy_guarantee import model_guarantee
from fedgen.server.store.stored_run import StoredRun
from fedgen.version import __version__

LIMIT = "Metrics compare samples with the data of this run; for other uses evaluate them again."
WITHHELD = "They stay with the run: they were measured on its data, and have no differential privacy guarantee."

ALONE = """\
from generator import load

generator = load()
x, labels = generator.sample(20, {labels}seed=0)
"""
STEPS = """\
import json
from pathlib import Path

import torch

card = json.loads(Path("card.json").read_text("utf-8"))
network = torch.export.load("generator.pt2").module()
"""


def readme_of(card: Mapping[str, Any]) -> str:
    """Write the README from the contents of card.json."""
    usage = [*(_of_torch(card) if card.get("programs") else _of_fedgen(card))]
    if not card.get("conditional", True):
        usage.append(f"Ignore the labels: {UNLABELLED}.\n")
    parameters = card["parameters"]["generator"] if "parameters" in card else None
    return page_of(card, usage, parameters, LIMIT, UNMEASURED if card["privacy"] == "none" else WITHHELD)


def _of_torch(card: Mapping[str, Any]) -> Iterator[str]:
    images = card["range"] is not None
    shape = ", ".join(map(str, card["shape"]))
    shown = "images = generator.pixels(x)  # bytes: 0 is black, 255 is white\n" if images else ""
    printed = f"print({'images' if images else 'x'}.shape, [generator.classes[label] for label in labels])\n"
    kind = "images" if images else "samples"
    torch = needed_torch(card["programs"])
    labelled = "labelled " if card["conditional"] else ""
    labels = '"balanced", ' if card["conditional"] else ""
    option = "--balanced " if card["conditional"] else ""

    # The first example samples through the folder's generator.py.
    yield f"A trained generator of {labelled}{kind}. It needs {torch}, not fedgen, and no data. In this folder:\n"
    yield f"```python\n{ALONE.format(labels=labels)}{shown}{printed}```\n"
    if not _own_code(card):
        yield f"`fedgen sample . --n 20 {option}--seed 0 --out samples.npz` draws the same samples.\n"
    if images:
        yield 'Pillow saves an image: `Image.fromarray(images[0].numpy()).save("first.png")`.\n'

    # The second one calls the traced network, which takes the number of a generator if there are several.
    yield "The network itself, from noise and the numbers of classes:\n"
    number = ", torch.tensor(0)" if card["generators"] > 1 else ""
    steps = [
        f"noise = torch.randn(20, {card['latent']})",
        'labels = torch.arange(20) % len(card["classes"])',
        f"x = network(noise, labels{number}).detach()  # [20, {shape}], in the units of the data",
    ]
    if images:
        steps += [
            'black, white = card["range"]',
            "pixels = (255 * (x - black) / (white - black)).clamp(0, 255).round().byte()",
        ]
    steps += [f'print({"pixels" if images else "x"}.shape, [card["classes"][label] for label in labels])']
    yield f"```python\n{STEPS}{chr(10).join(steps)}\n```\n"
    yield from _more(card)


def _more(card: Mapping[str, Any]) -> Iterator[str]:
    """Describe what generator.py does beyond the plain network."""
    more = []
    if card["generators"] > 1:
        more.append(f"draws each sample from one of {card['generators']} generators, of which 0 is the first")
    if card["jury"] is not None:
        share = f"{100 * card['jury']['keep']:.3g} %"
        more.append(f"keeps the {share} of the samples that the discriminators score as most realistic (`jury.pt2`)")
    if card["vary"]:
        more.append("changes every sample a little, as `model.vary` says (`vary.pt2`)")
    if more:
        yield f"Beyond that, `generator.py` {', and '.join(more)}.\n"


def _of_fedgen(card: Mapping[str, Any]) -> Iterator[str]:
    rows = card["table"] is not None
    if "networks" not in card:
        why = "It is not a network but a set of marginals, from which fedgen draws samples"
    elif rows:
        why = "fedgen converts the output of its network into rows"
    else:
        why = "torch.export cannot trace its networks, so that fedgen draws from it"
    own = ", own_code=True" if _own_code(card) else ""
    lines = f'import fedgen\n\ngenerator = fedgen.load_generator("."{own})\nsamples = generator.sample(100, seed=0)\n'
    if rows:
        lines += "for column, cells in generator.table(samples).items():\n    print(column, cells[:5])\n"
    else:
        lines += "print(samples.x.shape, [generator.classes[label] for label in samples.y])\n"
    kind = "rows" if rows else "samples"
    yield f"A trained generator of {kind}. {why}; the training data are not needed. In this folder:\n"
    yield f"```python\n{lines}```\n"
    if rows:
        command = "fedgen sample . --n 100 --out rows.csv"
        yield f"`generator.frame(100)` gives them as a data frame of pandas, and `{command}` as a file.\n"


def _own_code(card: Mapping[str, Any]) -> bool:
    """Whether loading executes modules that are no part of fedgen."""
    if "networks" not in card:
        return False
    judged = [card["objective"]] if card["jury"] else []
    parts = (card["networks"], *card["vary"], *judged)
    return card["networks"]["name"] == MODULES or any(":" in part["name"] for part in parts)


NOTICE = (
    "Samples may reveal training data: a generator can reproduce samples that it was trained on. Nothing in this "
    "training bounds that; do not publish samples or this folder where the training data may not be published."
)
NOTICE_OF_NOISE = (
    "Samples may reveal training data: `privacy` gives the differential privacy guarantee of the networks for a "
    "participant or a sample, or null if there is none. The form of the data, such as its classes or its declared "
    "schema, counts as public."
)
NOTICE_OF_FILTER = (
    "This folder also holds the discriminators that filter the samples. They were trained on real samples, and their "
    "scores can reveal whether a given sample was among them."
)


@unavailable_as_setting_error()
@with_given_modules
@also_without_gpu
def export(
    run: str | PathLike[str],
    out: str | Path,
    best: bool = False,
    client: str | int | None = None,
    adapter: bool = False,
    with_keys: Sequence[str] = (),
    with_rare_categories: bool = False,
) -> Path:
    """Export the trained model or generator of a run as a folder with a model card.

    Args:
        run: The run folder.
        out: The folder to create.
        best: Export the round with the best validation metric instead of the last one.
        client: The name or number of a client whose personalised model is exported instead of the global one.
        adapter: Export only the LoRA adapter, in the format of Hugging Face peft.
        with_keys: Source files to copy although they seem to hold a key or a password.
        with_rare_categories: Export a table's run although it names categories of fewer than five rows.

    Returns:
        The exported folder.

    Raises:
        SettingError: The run has neither a model nor a generator, `out` already contains files, or the exported
            folder does not reproduce the run's outputs.
    """
    client = to_python(client)
    with deferring_training_code(Path(run), client):
        return _export(Path(run), local_path(out), best, client, adapter, with_keys, with_rare_categories)


def _export(
    run: Path,
    folder: Path,
    best: bool,
    client: str | int | None,
    adapter: bool,
    with_keys: Sequence[str],
    with_rare_categories: bool,
) -> Path:
    if adapter:
        return export_adapter(run, folder, best, client)
    check_new_folder(folder, (CARD, README, GENERATOR, JURY, SCALING, CODE, *PROGRAMS))
    if not trains_generator(run):
        return export_model(run, folder, best, client, with_keys, with_rare_categories)
    if client is not None:
        raise SettingError("an export has the generators of all clients; leave the client out")
    source = generators_of_run(run, best)
    check_rare_categories(run, with_rare_categories)
    sampler = source.trained.sampler
    sampler = networks.merged_sampler(source, sampler) if isinstance(sampler, Sampler) else sampler
    files, described = _parts(source, sampler)
    sources, programs = _alone(source, sampler)
    files |= sources
    card = card_of(source, files, {**described, "programs": programs})
    card["metrics"] = final_metrics(Result.open(run), best) if card["privacy"] == "none" else {}
    write_files(folder, {**files, README: readme_of(card).encode()})
    write_json(folder / CARD, card)
    with verifying(folder):
        _verify(folder, source.trained.sampler, len(source.trained.classes), has_programs=programs is not None)
    return folder


def _verify(folder: Path, original: StandaloneGenerator, classes: int, has_programs: bool) -> None:
    """Compare a few samples of the exported folder with the run's. Raises SettingError."""
    loaded = load_generator(folder, own_code=True).sampler
    y = torch.arange(8) % classes
    if (
        isinstance(original, Sampler)
        and isinstance(loaded, Sampler)
        and original.sample_filter
        and loaded.sample_filter
    ):
        # Rounding may change which candidates a jury keeps, so its scores are compared instead.
        selection, other = original.sample_filter, loaded.sample_filter
        original, loaded = replace(original, sample_filter=None), replace(loaded, sample_filter=None)
        x = original.draw(y, 0)
        loaded_scores, scores = (each.discriminators.score(each.gan.eval(), x, y) for each in (other, selection))
        compare("the scores of its jury", loaded_scores, scores)
    expected = original.draw_values(y, 0)
    compare("the samples of fedgen.load_generator", loaded.draw_values(y, 0), expected)
    if has_programs:
        program = standalone.load(folder)
        program.programs.pop("jury", None)
        compare(f"the samples of {CODE}", program.draw(y, 0), expected)


def _alone(source: RunGenerators, sampler: StandaloneGenerator) -> tuple[dict[str, bytes], dict[str, Json] | None]:
    """(files for which torch is enough, what the card says of them); none for rows of tables, which need fedgen."""
    programs = programs_of(sampler) if isinstance(sampler, Sampler) and source.trained.schema is None else None
    if programs is None:
        return {}, None
    files, described = programs
    return {**files, CODE: Path(__file__).with_name("standalone.py").read_bytes()}, described


def _parts(source: RunGenerators, sampler: StandaloneGenerator) -> tuple[dict[str, bytes], dict[str, Json]]:
    """(files, what the card says of them) of either form of generators."""
    generators = source.generators
    if described := generators.describe_counts():
        tensors = {name: value.contiguous().clone() for name, value in generators.tensors().items()}
        return {GENERATOR: save(tensors)}, {"format": FORMAT if sampler.even else FIRST_OF_ROWS, **described}
    assert isinstance(generators, Generators)
    assert isinstance(sampler, Sampler)
    return networks.files_of(generators, sampler), networks.describe_networks(source, sampler)


def card_of(source: RunGenerators, files: Mapping[str, bytes], described: Mapping[str, Json]) -> dict[str, Json]:
    """The contents of card.json; described: what it says of the generators alone."""
    experiment = source.recorded.experiment({})
    trained = source.trained
    privacy = model_guarantee(StoredRun(source.recorded.folder).privacy)
    table = None if trained.schema is None else trained.schema.record() | ({"rows_left_out": 0} if privacy else {})
    card: dict[str, Json] = {
        **described,
        "fedgen": __version__,
        "privacy": privacy or "none",
        "notice": " ".join([_notice(source, bool(privacy)), *([NOTICE_OF_FILTER] if described.get("jury") else [])]),
        **({} if privacy or source.membership is None else {"membership": source.membership.to_json()}),
        "classes": list(trained.classes),
        "table": table,
        **({"empty": [*trained.empty]} if trained.empty else {}),
        "label_law": normalise_distribution(trained.label_distribution).tolist(),
        "data": {
            "dataset": source.federation.dataset.name,
            "sha256": source.recorded.publishable_sha256(experiment, bool(privacy)),
        },
        "training": training_of(
            experiment,
            source.rounds,
            source.recorded.environment.get("auto_rule", ""),
            planned_rounds=experiment.federation.rounds,
        ),
        "files": digests_of(files),
    }
    return card | public_origin(card) if privacy else card


def _notice(source: RunGenerators, noisy: bool) -> str:
    if source.generators.describe_counts() and noisy:
        return source.trained.notice
    return NOTICE_OF_NOISE if noisy else NOTICE
