"""Exported generators: a folder with a card and tensors, which loads without data, Ray or Flower."""

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from math import prod
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.basics.scaling import Scaling
from fedgen.contracts.table import TableSchema
from fedgen.custom import objects
from fedgen.custom.tracebacks import format_exception
from fedgen.errors import SettingError
from fedgen.files.keys import get
from fedgen.generative.base import GanNetworks, Objective
from fedgen.generative.custom_networks import MODULES
from fedgen.generative.discriminator_filter import DiscriminatorFilter, LoadedFilter
from fedgen.generative.gan import Design, Gan, Output, SampleForm
from fedgen.generative.gaussian import gaussian_buffer_names
from fedgen.generative.model import GanModel
from fedgen.generative.module_tensors import load_into, track_statistics
from fedgen.generative.sampling import Sampler, calibrate_generators
from fedgen.machine.device import HOST
from fedgen.machine.random_generator import isolated_rng
from fedgen.models.tensor_kinds import list_row_tensors
from fedgen.parameters import Layout, Tensors
from fedgen.server.samples.trained import TrainedGenerator, generators_of_run, notice_of_rows
from fedgen.server.store.file_names import CARD, RESOLVED
from fedgen.settings.choice import Choice, build_nested, name_of

GENERATOR = "generator.safetensors"
FIRST_OF_ROWS, FORMAT = 3, 4
"""The first and the current format of folders with table generators. Later formats are refused."""


def load_generator(folder: str | PathLike[str], own_code: bool = False) -> TrainedGenerator:
    """Load a trained generator from an exported folder or a run folder.

    Args:
        folder: The folder.
        own_code: Allow importing, and so executing, a module that the model card names as "module:Class".

    Returns:
        The generator.

    Raises:
        SettingError: A file is missing or damaged, or the generator needs custom code that is not allowed.
    """
    folder = Path(folder)
    if not is_exported(folder) and (folder / RESOLVED).exists():
        return generators_of_run(folder).trained
    whole = read_card(folder)
    if whole.get("format") in (FIRST_OF_ROWS, FORMAT):
        return load_rows(folder, whole)
    card = _card(folder, whole)
    needed = [*_network_names(card), *(augmentation.name for augmentation in card.vary)]
    needed += [] if card.jury is None else [card.objective.name]
    # An object that was passed to an experiment of this process is not imported.
    if not own_code and (own := [name for name in needed if ":" in name and not objects.lookup(name)]):
        raise SettingError(
            f"{folder / CARD} needs {' and '.join(map(repr, own))}, which is not part of fedgen. Read the module, make "
            "it importable, and allow it to be executed with own_code=True (--own-code)"
        )
    tensors = checked_tensors(folder, GENERATOR, card)
    module, form = _generator(folder, card)
    unmeasured = track_statistics(module) - tensors.keys()  # by exports of versions before 0.13
    lead = () if card.generators == 1 else (card.generators,)
    shared = gaussian_buffer_names(module)
    stored = {name: shape for name, shape in _shapes(module).items() if name not in unmeasured}
    shapes = {name: shape if name in shared else (*lead, *shape) for name, shape in stored.items()}
    _check_shapes(folder / GENERATOR, tensors, shapes)
    load_into(module, {name: tensors.pop(name) for name in shared})
    state_dicts = [tensors] if card.generators == 1 else [_part(tensors, number) for number in range(card.generators)]
    selection = None if card.jury is None else _selection(folder, card, card.jury, module, form)
    known = None if card.known is None else torch.tensor(card.known)
    if unmeasured:
        frequencies = torch.tensor([card.label_law] * card.generators) if known is None else known
        state_dicts = calibrate_generators(module, state_dicts, frequencies, card.latent, HOST)
    scaling = _scaling(folder, card) if card.scaled else None
    uses_labels = bool(whole.get("conditional", card.objective.name != "unconditional"))
    sampler = Sampler(module, state_dicts, form, HOST, selection, known, scaling, uses_labels)
    many = "the generator" if card.generators == 1 else f"{card.generators} generators"
    standardised = whole["format"] == 1 and get(whole, "training.experiment.data.standardise") is True
    origin = f"{many} in {folder}{', in standardised units' if standardised else ''}"
    label_distribution, schema = torch.tensor(card.label_law), schema_of(folder, card, prod(card.shape))
    return TrainedGenerator(
        sampler, label_distribution, card.classes, origin, whole, card.range, schema, empty=card.empty
    )


def is_exported(folder: Path) -> bool:
    return (folder / CARD).is_file()


class GeneratorCard(BaseModel):
    """The fields of every card that loading needs. `table` describes the columns of the data."""

    model_config = ConfigDict(frozen=True, strict=True)

    class File(BaseModel):
        sha256: str
        bytes: int

    format: int
    classes: tuple[str, ...] = Field(strict=False, min_length=1)
    label_law: tuple[float, ...] = Field(strict=False, min_length=1)
    table: Mapping[str, Any] | None = None
    empty: tuple[str, ...] = Field((), strict=False)
    files: Mapping[str, File]


def read_card(folder: Path) -> dict[str, Json]:
    path = folder / CARD
    try:
        whole = json.loads(path.read_text("utf-8"))
    except (FileNotFoundError, NotADirectoryError) as error:
        raise SettingError(f"{folder} holds no exported generator (no {CARD} in it); see `fedgen export`") from error
    except (OSError, ValueError, RecursionError) as error:
        raise SettingError(f"{path} is damaged ({error}); export the run again") from error
    if not isinstance(whole, dict):
        raise SettingError(f"{path} is damaged (the card: it is not an object); export the run again")
    if whole.get("kind") == "model":
        raise SettingError(f"{folder} holds a model that predicts, and no generator; see {folder / 'README.md'}")
    if isinstance(whole.get("format"), int) and whole["format"] > FORMAT:
        raise SettingError(
            f"{path} has format {whole['format']}, from a later version of fedgen; this one reads {FORMAT}"
        )
    return whole


def card_as[CardType: GeneratorCard](kind: type[CardType], folder: Path, whole: Mapping[str, Json]) -> CardType:
    """Validate the card as this kind. Raises SettingError that names what is wrong."""
    path = folder / CARD
    try:
        card = kind.model_validate(whole)
        if len(card.classes) != len(card.label_law):
            raise ValueError(f"{len(card.classes)} classes and {len(card.label_law)} shares in label_law")
        return card
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"])) or "the card"
        message = first["msg"].removeprefix("Value error, ")
        raise SettingError(f"{path} is damaged ({where}: {message}); export the run again") from error
    except ValueError as error:
        raise SettingError(f"{path} is damaged ({error}); export the run again") from error


def checked_tensors(folder: Path, name: str, card: GeneratorCard) -> Tensors:
    """The tensors of a file whose checksum is that of the card."""
    path = folder / name
    if name not in card.files:
        raise SettingError(f"{folder / CARD} is damaged (no {name} in its files); export the run again")
    try:
        data = path.read_bytes()
        if hashlib.sha256(data).hexdigest() != card.files[name].sha256:
            raise ValueError(f"its SHA-256 is not that of {CARD}")
        return load(data)
    except (OSError, ValueError, SafetensorError) as error:
        raise SettingError(f"{path} is missing or damaged ({error}); export the run again") from error


def schema_of(folder: Path, card: GeneratorCard, features: int | None = None) -> TableSchema | None:
    """The columns of the table, if it is one; features: that a sample has, if that is known."""
    try:
        schema = None if card.table is None else registry.tables().read_schema(card.table)
    except (KeyError, TypeError, ValueError) as error:
        raise SettingError(f"{folder / CARD} is damaged (table: {error}); export the run again") from error
    if schema is not None and features is not None and features != len(schema.features):
        raise SettingError(f"{folder / CARD} has a table of other samples; export the run again")
    return schema


class RowsCard(GeneratorCard):
    """The card of a table generator. `features` is 0 if the table's columns determine it."""

    features: int = 0


def load_rows(folder: Path, whole: Mapping[str, Json]) -> TrainedGenerator:
    card = card_as(RowsCard, folder, whole)
    schema = schema_of(folder, card)
    if schema is None:
        raise SettingError(f"{folder / CARD} is damaged (table: there is none); export the run again")
    tensors, features = checked_tensors(folder, GENERATOR, card), card.features or len(schema.features)
    try:
        sampler = registry.tables().load_sampler(schema, tensors, features, card.format > FIRST_OF_ROWS)
    except (KeyError, ValueError, IndexError, RuntimeError) as error:
        raise SettingError(f"{folder / GENERATOR} does not fit its card ({error}); export the run again") from error
    label_distribution = torch.tensor(card.label_law)
    notice = notice_of_rows(whole.get("privacy"))
    origin = f"the generator in {folder}"
    return TrainedGenerator(
        sampler, label_distribution, card.classes, origin, whole, schema=schema, notice=notice, empty=card.empty
    )


JURY, COUNTS = "jury.safetensors", "counts"
SCALING = "scaling.safetensors"
OF_NETWORKS = 2
"""Format of the folders of networks."""


class GanCard(GeneratorCard):
    """The fields of a GAN's card that loading needs.

    With several `generators`, they are the first dimension of every tensor but the class statistics, and `known` counts
    their training samples by class. The `jury` of discriminators filters samples. `scaled` means a file with the data's
    mean and standard deviation. `range` has the values of black and white in images.
    """

    class Jury(BaseModel):
        members: int = Field(ge=1)
        keep: float = Field(gt=0, le=1)

    networks: Choice
    objective: Choice
    latent: int = Field(ge=1)
    shape: tuple[int, ...] = Field(strict=False, min_length=1)
    output: Output
    vary: tuple[Choice, ...] = Field((), strict=False)
    generators: int = Field(ge=1)
    jury: Jury | None
    scaled: bool
    known: list[list[int]] | None
    range: tuple[float, float] | None = Field(strict=False)


def upgrade_card(card: Mapping[str, Json]) -> dict[str, Json]:
    """Migrate a card. In format 1, samples were never scaled back, and generators were chosen uniformly."""
    return {"scaled": False, "known": None, "range": None, **card} if card.get("format") == 1 else dict(card)


def _scaling(folder: Path, card: GanCard) -> Scaling:
    tensors = checked_tensors(folder, SCALING, card)
    _check_shapes(folder / SCALING, tensors, {"mean": card.shape, "deviation": card.shape})
    return Scaling(tensors["mean"], tensors["deviation"])


def _card(folder: Path, whole: Mapping[str, Json]) -> GanCard:
    card = card_as(GanCard, folder, upgrade_card(whole))
    wrong = ""
    if card.known is not None and {len(card.classes)} != set(map(len, card.known)):
        wrong = f"known has no number for each of {len(card.classes)} classes"
    elif card.known is not None and len(card.known) != card.generators:
        wrong = f"{card.generators} generators, and known of {len(card.known)}"
    if wrong:
        raise SettingError(f"{folder / CARD} is damaged ({wrong}); export the run again")
    return card


def _network_names(card: GanCard) -> list[str]:
    if card.networks.name != MODULES:
        return [card.networks.name]
    return [str(name_of(card.networks.params.get(key))) for key in ("generator", "discriminator")]


def _networks(card: GanCard) -> GanNetworks:
    if card.networks.name == MODULES:
        return GanModel(**card.networks.params).networks_for(card.shape, len(card.classes))
    networks: GanNetworks = build_nested("gan_networks", card.networks)
    return networks


def _generator(folder: Path, card: GanCard) -> tuple[nn.Module, SampleForm]:
    with _building_modules(folder, card):
        variations = tuple(build_nested("augmentation", each) for each in card.vary)
        form = SampleForm(card.latent, card.shape, card.output, variations)
        for variation in variations:
            variation.width(card.shape)  # refuses samples of a shape that it does not take
        return _networks(card).generator(card.latent, len(card.classes), card.shape), form


def _selection(folder: Path, card: GanCard, of: GanCard.Jury, generator: nn.Module, form: SampleForm) -> LoadedFilter:
    tensors = checked_tensors(folder, JURY, card)
    with _building_modules(folder, card):
        objective: Objective = build_nested("objective", card.objective)
        design = Design(objective, (), len(card.classes), form)
        gan = Gan(generator, _networks(card).discriminator(card.shape), design)
    track_statistics(gan, among=tensors)
    discriminators = {name: value for name, value in list_row_tensors(gan).items() if not name.startswith("generator.")}
    layout = Layout({name: tuple(value.shape) for name, value in discriminators.items()})
    expected = {name: shape for name, shape in _shapes(gan).items() if not name.startswith("generator.")}
    expected |= {name: (of.members, *shape) for name, shape in layout.shapes.items()}
    _check_shapes(folder / JURY, tensors, {**expected, COUNTS: (of.members, len(card.classes))})
    load_into(gan, {name: value for name, value in tensors.items() if name != COUNTS and name not in discriminators})
    return LoadedFilter(DiscriminatorFilter(layout.flatten(tensors), layout, tensors[COUNTS], of.keep), gan)


@contextmanager
def _building_modules(folder: Path, card: GanCard) -> Iterator[None]:
    """Build modules of a card without advancing torch's generator, and turn errors into SettingError."""
    try:
        with isolated_rng():
            yield
    except Exception as error:
        why = str(error) if isinstance(error, SettingError) else format_exception(error)
        raise SettingError(f"{folder / CARD}: networks {card.networks.name!r} cannot be made: {why}") from error


def _shapes(module: nn.Module) -> dict[str, tuple[int, ...]]:
    return {name: tuple(value.shape) for name, value in module.state_dict().items() if isinstance(value, Tensor)}


def _part(tensors: Tensors, number: int) -> Tensors:
    return {name: value[number] for name, value in tensors.items()}


def _check_shapes(path: Path, tensors: Tensors, shapes: Mapping[str, tuple[int, ...]]) -> None:
    stored = {name: tuple(value.shape) for name, value in tensors.items()}
    if differing := sorted(name for name in {**stored, **shapes} if stored.get(name) != shapes.get(name)):
        name = differing[0]
        raise SettingError(
            f"{path} does not fit its card: {len(differing)} tensors differ, first {name!r}: expected "
            f"{shapes.get(name, 'none')}, got {stored.get(name, 'none')}; the networks may have changed since the "
            "export"
        )
