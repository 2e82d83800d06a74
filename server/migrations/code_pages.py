"""Gives a run the code page that versions up to 0.9 guessed for its files, and recorded only in their notes."""

import re
from pathlib import Path

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.files.keys import get, put
from fedgen.files.text import read_text
from fedgen.server.store.stored_warnings import events_with
from fedgen.settings.experiment import Experiment, data_folder_of, with_values
from fedgen.settings.predicates import dataset_before_encoding
from fedgen.settings.text_encoding import encoding_key

NOTE = re.compile(r"UTF-8, and read as (Windows-\d+|Big5|GB 18030|EUC-JP)")

CODECS = {"Big5": "big5hkscs", "GB 18030": "gb18030", "EUC-JP": "euc_jis_2004"}


def with_code_page(folder: Path, experiment: Experiment) -> Experiment:
    """Set `encoding` if it is unset, the run's notes name one code page, and that page reads all its files."""
    tables = experiment.model_dump(include={"data"})
    key = encoding_key(tables)
    if not key or get(tables, key) is not None:
        return experiment
    pages = {page for event in events_with(folder, b"UTF-8, and read as") for page in NOTE.findall(str(event))}
    if len(pages) != 1 or not _needs_code_page(experiment):
        return experiment
    (page,) = pages
    dataset = get(put(tables, key, CODECS.get(page, page.replace("Windows-", "cp"))), "data.dataset")
    return with_values(experiment, data={"dataset": dataset})


def _needs_code_page(experiment: Experiment) -> bool:
    """Look at the files themselves: the notes leave out their folders, and they may have been saved again."""
    parameters = dict(dataset_before_encoding(experiment.model_dump(include={"data"})))
    try:
        source = registry.build("dataset", parameters.pop("name"), parameters)
        paths = source.file_paths(data_folder_of(experiment))
    except SettingError:  # whatever needs the data reports it
        return False
    is_needed = False
    for path in paths:
        try:
            text = read_text(path)
        except SettingError:
            is_needed = True
            continue
        if not text.marked and not text.content.isascii():  # UTF-8, which a code page would misread
            return False
    return is_needed
