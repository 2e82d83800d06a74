"""Notes on the splits that fedgen makes of a user's data, which the data may not allow."""

from fedgen.basics.amounts import quote_names
from fedgen.basics.notes import Note, Topic
from fedgen.basics.published_names import is_pretrained
from fedgen.custom.origin import names_custom_code
from fedgen.data.vision.image_folders import names_split
from fedgen.federation import Federation
from fedgen.federation.real_data import reader_name
from fedgen.settings.experiment import has_splits_as_keys
from fedgen.settings.sections import DataSection

READERS = ("chat", "corpus", "features", "hub", "images", "leaf", "sequences", "table", "text", "tokenised")
"""The built-in data sets that read the user's files."""

TEST_ARRAYS = "add x_test and y_test to the file"
TEST_REMEDIES = {
    "features": TEST_ARRAYS,
    "hub": "name a split as data.dataset.test",
    "images": "set data.dataset.test to a folder, or add x_test and y_test to an .npz file",
    "sequences": TEST_ARRAYS,
    "table": "set data.dataset.test to a second file, or to a column with the values train and test",
    **dict.fromkeys(("chat", "corpus", "text", "tokenised"), "set data.dataset.test to a file"),
}
"""How each reader that can hold out samples is given a test set."""


def pooled_note(federation: Federation) -> str:
    """Warn if the data comes divided among clients, and the partition divides it again."""
    dataset = federation.dataset
    partition = federation.experiment.data.partition
    if federation.experiment.data.clients == 1:  # which asks for pooling
        return ""
    if dataset.is_per_client and partition.name not in ("natural", "file"):  # there is a data set for each client
        remedy = "leave out data.partition and data.clients"
    elif dataset.client is not None and partition == DataSection().partition:  # a lazy data set shows its owners late
        remedy = f'set data.partition = "natural" and data.clients = {len(dataset.clients)}'
    else:
        return _pooled_folders_note(federation)
    return Topic.SPLIT.warning(
        f"data.dataset {dataset.name!r} comes divided among {len(dataset.clients):,} clients, and data.partition "
        f"{partition.name!r} pools and divides it again; to keep these clients, {remedy}"
    )


def _pooled_folders_note(federation: Federation) -> str:
    """Say that the folders of the user's images, which may be clients, are not."""
    experiment, dataset = federation.experiment, federation.dataset
    partition = experiment.data.partition.name
    if reader_name(experiment) != "images" or dataset.domain is None or partition in ("natural", "file"):
        return ""
    folders = [dataset.domains[domain] for domain in dataset.domain.unique().tolist()]
    if len(folders) < 2 or any(map(names_split, folders)):
        return ""
    if partition == "domains" and experiment.data.clients == len(folders):
        return ""
    action = "divides them" if partition == "domains" else "has pooled them, and divides them again"
    return Note(
        f"data.dataset {dataset.name!r} has {len(folders):,} folders of class folders ({quote_names(folders)}), and "
        f"data.partition {partition!r} {action} among {experiment.data.clients:,} clients; for one client each, "
        "leave out data.partition and data.clients",
        Topic.SPLIT,
    )


def random_test_note(federation: Federation) -> str:
    """Say that the test set is a random sample of the user's data."""
    dataset, reader = federation.dataset, reader_name(federation.experiment)
    scores_users_data = federation.method_traits.predicts and (names_custom_code(reader) or reader in READERS)
    if not scores_users_data or dataset.places is None or not dataset.places.is_random:
        return ""
    remedy = TEST_REMEDIES.get(reader, 'give data.dataset as {"train": ..., "test": ...}')
    if has_splits_as_keys(federation.unresolved):
        remedy = "give a test set as data.test"
    return Note(
        f"the {len(dataset.test_y):,} test samples are held out at random, which gives too good a score if samples "
        f"overlap, as the windows of a time series do; in that case, {remedy}",
        Topic.RANDOM_SPLIT,
    )


def reads_own_data(federation: Federation) -> bool:
    """Return whether the samples are the user's: from their files, from Python or from the Hub."""
    reader = reader_name(federation.experiment)
    return reader in READERS or names_custom_code(reader) or is_pretrained(reader)


def index_lists_note(federation: Federation) -> str:
    """Say what the indices of a partition refer to, if the data's file also holds samples that are not for training."""
    file_positions = federation.dataset.places
    samples = len(federation.dataset.y)
    name = federation.experiment.data.partition.name
    if name not in ("file", "indices") or file_positions is None or file_positions.total == samples:
        return ""
    return (
        f"data.partition {name!r}: its numbers count the {file_positions.total} samples of the file of the data, of "
        f"which {samples} are for training; only lists that name exactly 0 to {samples - 1} count these alone"
    )


def small_validation_note(federation: Federation) -> str:
    fraction = federation.experiment.data.validation
    samples = len(federation.dataset.y)
    local_test_samples = sum(map(len, federation.client_split.held_out_locally))
    held_out = samples - len(federation.training_indices) - local_test_samples
    planned = int(fraction * samples + 0.5)
    is_given_by_user = federation.dataset.validation > 0
    is_rounded_to_copies = federation.client_split.originals is not None and 2 * held_out >= planned
    if held_out >= planned or is_given_by_user or is_rounded_to_copies:
        return ""
    return (
        f"data.validation = {fraction} holds out {held_out:,} samples instead of {planned:,}, as every owner and every "
        "class keeps one to train on"
    )


def client_test_note(federation: Federation) -> str:
    fraction = federation.experiment.data.client_test
    untested = [client for client, test_set in enumerate(federation.client_tests) if not len(test_set)]
    if not fraction or not untested:
        return ""
    listing = ", ".join(map(str, untested[:5])) + (", ..." if len(untested) > 5 else "")
    return (
        f"data.client_test = {fraction}: {len(untested)} of {len(federation.client_tests)} clients have too few "
        f"samples to hold one out ({listing}); they train on all of them, and are not evaluated"
    )
