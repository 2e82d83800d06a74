"""Reads the data set that an experiment names, in the form that its model needs. `samples.py` caches the result.

A `Source` is the reader of one data set. If the model or the encoder is the user's own, the source consults an
`InputTrial`, which may run that module to decide how samples and labels are converted for it.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from fedgen import registry
from fedgen.basics.new_data import reading_new_data
from fedgen.contracts.dataset import Dataset
from fedgen.contracts.targets import GivenLabels
from fedgen.custom.origin import names_custom_code
from fedgen.custom.tracebacks import format_exception
from fedgen.data.dataset import Source
from fedgen.data.embedded.embeddings import Encoding
from fedgen.data.embedded.encoded import encode_dataset
from fedgen.data.embedded.encoder_device import encoding_for
from fedgen.data.splitting.copies import grouping_copies
from fedgen.data.start_run import starting_from
from fedgen.data.targets import describe_outputs, resolve_kind
from fedgen.data.torch_sets.receiver import RecordUse
from fedgen.errors import SettingError
from fedgen.federation.custom_training import load_function
from fedgen.federation.data.inherited_split import keeps_copies_together, with_inherited_split
from fedgen.federation.data.model_classes import match_classes_to_model
from fedgen.federation.data.text_model import describe_text_model
from fedgen.federation.data.token_heads import with_token_head
from fedgen.federation.measures import find_ignored_token, find_measure
from fedgen.federation.target_checks import has_regression_loss, target_types_of_measures
from fedgen.federation.trials.input_trial import InputTrial, has_custom_encoder, has_custom_module, has_custom_networks
from fedgen.files.folders import file_names, find_namesakes
from fedgen.files.iterables import limiting_streams
from fedgen.files.reading_day import reading_on
from fedgen.lazy_samples import is_random
from fedgen.settings.choice import may_be_transformers
from fedgen.settings.experiment import Experiment, data_folder_of, reading_day_for
from fedgen.settings.label_kinds import WITH_KIND, advise_on_kind


def read_dataset(experiment: Experiment) -> Dataset:
    """Read the data set of an experiment, without standardising it."""
    return read_with_trial(experiment, create_input_trial(experiment))


def find_hidden_files(experiment: Experiment) -> dict[str, list[Path]]:
    """Return {name: the path that is read, and another} for files both in the data directory and the user's folders."""
    names = dict.fromkeys(file_names(experiment.model_dump(include={"data", "virtual_time"})))
    return {name: paths for name in names if (paths := find_namesakes(data_folder_of(experiment), name))}


def build_source(experiment: Experiment) -> Source:
    data = experiment.data
    source: Source = registry.build("dataset", data.dataset.name, data.dataset.params, seeded=data.seed_loading)
    return source.for_regression() if has_regression_loss(experiment) else source


def create_input_trial(experiment: Experiment) -> InputTrial | None:
    return InputTrial(experiment) if has_custom_module(experiment) or has_custom_encoder(experiment) else None


def trains_gan(experiment: Experiment) -> bool:
    return experiment.model.name == "gan"


def may_feed_transformers(experiment: Experiment) -> bool:
    """Return whether fedgen may pass the samples, as it reads them, to a model of transformers."""
    is_direct = experiment.training.compute_loss is None and not experiment.data.is_encoded
    return is_direct and may_be_transformers(experiment.model)


def _record_use(experiment: Experiment) -> RecordUse:
    section = experiment.model
    return RecordUse(
        describe_model=cache(partial(describe_text_model, section)),
        loss_types=target_types_of_measures(experiment)[0],
        has_default_loss=section.loss_name == "token_mean_cross_entropy",
        ignored_label=find_ignored_token(section, find_measure("loss", section.loss)),
    )


def read_with_trial(experiment: Experiment, input_trial: InputTrial | None) -> Dataset:
    """Read the data set. The caller can then see from `input_trial` whether the result depends on the module."""
    return read_for(experiment, input_trial, _record_use(experiment) if may_feed_transformers(experiment) else None)


def read_for(experiment: Experiment, input_trial: InputTrial | None, record_use: RecordUse | None) -> Dataset:
    """Read the data set. Without `record_use`, tokens and their targets are read as for a custom module."""
    source = build_source(experiment)
    name = experiment.data.dataset.name
    folder = data_folder_of(experiment)
    label = load_function("data.label", experiment.data.label, "sample")  # it is called as label(sample)
    try:
        with (
            encoding_for(experiment.training.device, experiment.training.precision),
            limiting_streams(experiment.runtime.stream_limit_mb),  # an iterable data set may be endless
            reading_new_data(not reading_day_for(experiment)),  # a stored run has the day on which it began
            reading_on(reading_day_for(experiment)),  # the date that counts as today in a table
            starting_from(experiment.model.weights),  # whose categories a table keeps
            grouping_copies(keeps_copies_together(with_inherited_split(experiment, None))),
        ):
            dataset = _call_reader(experiment, source, folder, label, input_trial, record_use)
    except SettingError:
        raise
    except Exception as error:
        if not names_custom_code(name):
            raise
        raise SettingError(f"data.dataset {name!r} could not be loaded ({format_exception(error)})") from error
    if not isinstance(dataset, Dataset):
        raise SettingError(
            f"data.dataset {name!r}: load must return a fedgen.data.dataset.Dataset; it returned "
            f"{type(dataset).__name__}"
        )
    # Targets such as rows of 0 and 1 may be labels or numbers. The loss and the metrics decide.
    types_of_loss, *types_of_metrics = target_types_of_measures(experiment)
    dataset = resolve_kind(dataset, types_of_loss, *types_of_metrics)
    if record_use:
        dataset = with_token_head(experiment.model, dataset, record_use.describe_model, record_use.ignored_label)
    dataset = match_classes_to_model(experiment, dataset, input_trial)
    has_derived_kind = experiment.data.dataset.params.get("kind") == "auto" and name in WITH_KIND
    if has_derived_kind and dataset.kind == "numbers" and dataset.y.equal(dataset.y.round()):
        dataset = replace(dataset, given_labels=GivenLabels())  # such as ratings, which partitions by class can divide
    # The user's module must match the numbering of the labels. A trial that has run it has already reported that.
    has_untried_module = has_custom_module(experiment) and input_trial is not None and not input_trial.was_tried
    if has_untried_module or has_custom_networks(experiment):
        dataset = _with_renumbering_note(dataset, advise_on_kind(experiment.data.dataset, dataset.kind))
    with grouping_copies(keeps_copies_together(experiment)):
        return _apply_encoder(experiment, dataset, folder)


def _call_reader(
    experiment: Experiment,
    source: Source,
    folder: Path,
    label: Callable[..., object] | None,
    input_trial: InputTrial | None,
    record_use: RecordUse | None,
) -> Dataset:
    """Load the samples in the form that suits a custom loss, a custom module, a GAN or another model."""
    if experiment.training.compute_loss is not None and source.has_custom_samples:
        return source.load_custom(folder, label)
    if record_use and source.has_custom_samples:
        return source.load_for_transformers(folder, input_trial, record_use)
    partition_column = str(experiment.data.partition.params.get("by", ""))
    if input_trial:
        return source.load_own(folder, partition_column, input_trial)
    if trains_gan(experiment):
        gan = registry.build("model", "gan", experiment.model.params) if source.has_custom_samples else None
        return source.load_for_generator(folder, partition_column, is_conditional=gan is None or gan.takes_labels())
    return source.load_for(folder, partition_column)


def _apply_encoder(experiment: Experiment, dataset: Dataset, folder: Path) -> Dataset:
    """Apply `data.encoder`, whose outputs the model gets unscaled."""
    encoder = experiment.data.encoder
    if encoder is None:
        return dataset
    if is_random(dataset.x):
        remark = "data.encoder encodes each sample only once, so its random transforms are drawn once"
        dataset = replace(dataset, remarks=(*dataset.remarks, remark))
    encoding = Encoding(encoder.name, encoder.params, norm="none", key="data.encoder")
    with encoding_for(experiment.training.device, experiment.training.precision):
        float32_dataset = dataset.single()
        return encode_dataset(float32_dataset, encoding, experiment.data.dataset.model_dump(), folder)


def _with_renumbering_note(dataset: Dataset, advice: str) -> Dataset:
    """Add a note if a reader has replaced integer labels by their ranks, although they may be numbers to predict."""
    names = dataset.classes
    if not advice or dataset.kind != "classes" or not all(name.removeprefix("-").isdecimal() for name in names):
        return dataset
    original_labels = [int(name) for name in names]
    if original_labels == list(range(len(names))):
        return dataset
    remark = f"data.dataset {dataset.name!r}: the labels are renumbered from 0, so {describe_outputs(names)}{advice}"
    return replace(dataset, remarks=(*dataset.remarks, remark))
