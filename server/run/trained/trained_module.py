"""Returns a model of a run as a torch module that takes raw inputs."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from torch import Tensor, nn

from fedgen import registry
from fedgen.custom import objects
from fedgen.custom.module_copy import snapshot
from fedgen.data.embedded.custom_encoder import EncoderAndHead
from fedgen.data.embedded.embeddings import EncodedInputReader
from fedgen.data.language.texts import Embedded
from fedgen.data.preparation import Preparation
from fedgen.errors import SettingError
from fedgen.files.tensor_reading import read_tensors
from fedgen.models.hub.task_modules import inner_model, without_wrapper
from fedgen.server.run.resuming.run_record import Recorded
from fedgen.server.run.resuming.training_code import deferring_training_code, without_script
from fedgen.server.run.trained.trained_model import trained_model
from fedgen.server.store import file_names
from fedgen.settings.experiment import Experiment
from fedgen.settings.sections import ModelSection

Inputs = tuple[tuple[Any, ...], dict[str, Any]]


@dataclass(frozen=True)
class Standardise:
    """A forward pre-hook that scales the first input as in training. The class and the state dict stay the user's.

    For a data set of embeddings, that input is the output of the encoder.
    """

    preparation: Preparation

    def __call__(self, module: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Inputs:
        if arguments:
            return (self._scaled(arguments[0]), *arguments[1:]), keywords
        first = next(iter(keywords))
        return arguments, {**keywords, first: self._scaled(keywords[first])}

    def _scaled(self, x: Tensor) -> Tensor:
        scaling = self.preparation.scaling
        if (factor := embedding_factor(self.preparation)) != 1:
            x = factor * x
        return self.preparation.normalise(x if scaling is None else scaling.on(x.device).scaled(x))


def embedding_factor(preparation: Preparation) -> float:
    """Return the factor by which the data set has multiplied the outputs of its encoder; 1 if it has none."""
    intake = preparation.intake
    return intake.factor if isinstance(intake, EncodedInputReader | Embedded) else 1.0


def trained_module(folder: Path, client: str | int | None, best: bool, like: nn.Module | None) -> nn.Module:
    """Load a model as `Result.model` describes."""
    with deferring_training_code(folder, client), nullcontext() if like is None else without_script():
        return _load_module(folder, client, best, like)


def _load_module(folder: Path, client: str | int | None, best: bool, like: nn.Module | None) -> nn.Module:
    recorded = Recorded.read(folder)
    registry.search_in(recorded.search_path)
    experiment = recorded.experiment({})
    _check_objects(folder, experiment)
    if like is not None:
        return _loaded_into(snapshot(like), folder, experiment.model, client, best)
    if experiment.model.name == "gan":
        generator: nn.Module = registry.plugin("trained_generator")(folder, client, best)
        return generator
    trained = trained_model(folder, client, best, predicts=False)
    model = inner_model(trained.module) if experiment.training.compute_loss else without_wrapper(trained.module)
    if model is not trained.module:
        return cast(nn.Module, model)
    standardising(trained.module, trained.preparation)
    intake = trained.preparation.intake
    if experiment.data.encoder is None or not isinstance(intake, EncodedInputReader):
        return trained.module
    encoder = intake.module(trained.folder)
    for parameter in encoder.parameters():  # a TorchScript module has no `requires_grad_`
        parameter.requires_grad_(False)
    return EncoderAndHead.of(encoder, trained.module).eval()


def _check_objects(folder: Path, experiment: Experiment) -> None:
    """Refuse a GAN or an encoder whose Python objects this process lacks, as `like` cannot replace them."""
    tables = experiment.model_dump(include={"data", "model"})
    if experiment.model.name != "gan":
        tables = {"data.encoder": tables["data"]["encoder"]}
    for key, reference in objects.references_in(tables):
        if objects.lookup(reference) is None:
            raise SettingError(
                f"{folder} needs the Python object that was passed as {key}, which run folders do not store and `like` "
                "cannot replace; create the same Experiment first, or save result.model() in the script that runs it"
            )


def standardising(module: nn.Module, preparation: Preparation) -> AbstractContextManager[object]:
    """Make the module take raw inputs. Leaving the returned context undoes that.

    A module that carries its scaling takes the samples of `load_data`, whose narrow columns are shifted already.
    """
    if (
        (preparation.scaling is None or preparation.model_scaling.inputs)
        and not preparation.unit_norm
        and embedding_factor(preparation) == 1
    ):
        return nullcontext()
    return module.register_forward_pre_hook(Standardise(preparation), prepend=True, with_kwargs=True)


def _loaded_into(
    module: nn.Module, folder: Path, section: ModelSection, client: str | int | None, best: bool
) -> nn.Module:
    """Load a model with `module` in place of the object that the run was given."""
    if not objects.is_reference(section.name):
        raise SettingError(f"{folder} builds its model from model.name {section.name!r}; leave `like` out")
    path = folder / file_names.MODEL
    if path.exists() and not section.save_trained_only:
        stored = read_tensors(path)
        if extra := [name for name, _ in module.named_parameters() if name not in stored]:
            raise SettingError(f"`like` has {extra[0]!r}, which {path} does not have; pass a module as in the run")
    with objects.standing_in(section.name, lambda **_: module):
        return trained_module(folder, client, best, None)
