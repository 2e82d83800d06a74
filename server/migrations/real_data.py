"""Keeps the real samples that versions before 0.10 have logged out of new reports of their runs."""

import re

from fedgen.basics.sharing.public_data import PUBLIC_DATASETS
from fedgen.exhibits import ReportItem, Text
from fedgen.files.keys import get
from fedgen.server.store.stored_run import StoredRun

REAL_ITEMS = re.compile(r"generated|generated-nearest|augmentation-samples|rows-column-\d+")
"""The names of the report items with training images, their embeddings, or the values of a column."""

LEFT_OUT = "Left out, as it may show real data. To see it, set tracking.show_real_data = true in resolved.toml."


def hides_logged_data(run: StoredRun) -> bool:
    """Return whether a run has logged real samples or cells that its report must not show."""
    dataset = get(run.config, "data.dataset.dataset") or get(run.config, "data.dataset")  # the first, if it is encoded
    name = dataset.get("name") if isinstance(dataset, dict) else dataset
    return run.version < (0, 10) and name not in PUBLIC_DATASETS and not get(run.config, "tracking.show_real_data")


def placeholder_for(item: ReportItem) -> Text:
    return Text(item.name, item.title, LEFT_OUT, section=item.section)
