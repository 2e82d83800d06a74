"""Says in which order index lists count the samples of a data set whose reader sorts them."""

from fedgen.basics.notes import Note, Topic
from fedgen.data.sample_order import SORTED
from fedgen.federation import Federation
from fedgen.federation.data.partitioning import counted_file_order, order_of_lists

RETURNED_ORDERS: set[str] = set()
"""The digests of the orders that `fedgen.load_data` has returned here. Lists from Python are presumed to use them."""


def sample_order_note(federation: Federation) -> str:
    """Name the order of lists of unknown origin, and warn if they were probably made for another one."""
    experiment, dataset = federation.experiment, federation.dataset
    partition = experiment.data.partition.name
    if dataset.file_order is None or partition not in ("file", "indices"):
        return ""

    # `recorded` is the order that a run stored with the lists: SORTED, the digest of a file's order, or "" if unknown.
    # `order` is the file's order if this run counts in it, and None if it counts the sorted samples.
    recorded = order_of_lists(experiment)
    order = counted_file_order(experiment, dataset)
    counted = f"the lists of data.partition count the samples of {dataset.name!r}"
    is_from_load_data = partition == "indices" and dataset.file_order.digest in RETURNED_ORDERS

    if order is None and is_from_load_data:
        return Topic.SAMPLE_ORDER.warning(
            f"{counted} in sorted order, as this run has data.legacy_order, but fedgen.load_data has returned them in "
            "the order of their file; if the lists come from it, set data.legacy_order = true for it too"
        )
    if order is None:
        why = "an earlier version wrote them" if recorded == SORTED else "data.legacy_order is set"
        return Note(f"{counted} in sorted order, as {why}", Topic.SAMPLE_ORDER)

    # This run counts in the order of the file. That needs no note if the lists are known to do the same.
    if recorded == order.digest or is_from_load_data:
        return ""
    if recorded:
        return Topic.SAMPLE_ORDER.warning(
            f"{counted} in the order of its file, and the run that wrote them had a file in another order, so they "
            "select other samples; use the data file of that run"
        )

    # The origin of the lists is unknown, so the note names the likeliest mismatch.
    if not order.may_be_published:
        return Topic.SAMPLE_ORDER.warning(
            f"{counted} in the order of its file, which is not the publisher's order. Published lists, such as those "
            "made with torchvision, therefore select other samples; for these, replace the file in the data directory "
            "by the publisher's files"
        )
    return Note(
        f"{counted} in the order of its file; if they were computed from fedgen.load_data before 0.6, set "
        "data.legacy_order = true",
        Topic.SAMPLE_ORDER,
    )
