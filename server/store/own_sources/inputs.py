"""Locates the files other than code and data that the settings of an experiment name."""

from collections.abc import Iterator
from pathlib import Path

from fedgen import registry
from fedgen.data.archive import weights_file
from fedgen.data.device_trace import KEY as TRACE
from fedgen.data.index_lists import KEY as PARTITION
from fedgen.errors import SettingError
from fedgen.files.folders import locate
from fedgen.files.shared.outages import is_file
from fedgen.server.store.file_names import CARD, RESULT
from fedgen.settings.experiment import Experiment, data_folder_of

WEIGHTS, GENERATOR = "model.weights", "data.synthetic.generator"


def input_settings(experiment: Experiment) -> dict[str, str]:
    """Return {key: value} of the settings that name files other than code and data, and affect the result."""
    partition = experiment.data.partition
    values = {
        WEIGHTS: experiment.model.weights,
        GENERATOR: experiment.data.synthetic.generator,
        PARTITION: partition.params["path"] if partition.name == "file" else None,
        TRACE: experiment.virtual_time.trace,
    }
    return {key: value for key, value in values.items() if value is not None}


def input_files(experiment: Experiment) -> Iterator[tuple[str, Path]]:
    """Yield (key, file) for `input_settings`."""
    for key, value in input_settings(experiment).items():
        if key == WEIGHTS:
            yield key, weights_file(value)
        elif key == GENERATOR:
            yield key, generator_file(value)
        else:
            yield key, locate(data_folder_of(experiment), value, key)


def generator_file(name: str) -> Path:
    """Locate the file that has the hash of a generator, also relative to the experiment file."""
    folders = [Path(name), *(Path(folder, name) for folder in registry.search_folders())]
    for file in (folder / each for folder in folders for each in (CARD, RESULT)):
        if is_file(file):
            return file
    looked = ", ".join(map(str, folders))
    raise SettingError(f"{GENERATOR} = {name!r} is neither an export nor a run that has ended; looked in {looked}")
