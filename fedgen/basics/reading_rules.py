"""What each value of the parameter `reading` means. A stored run keeps the value with which it began.

`reading` is the version of a data set's rules for reading and splitting samples. Code asks for a property by its name,
as in `ReadingRules(reading).joins_classes_by_name`, and never compares the number.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class FromReading:
    """A property of `ReadingRules` that is true from this version on."""

    version: int

    def __get__(self, rules: ReadingRules, owner: type) -> bool:
        return rules.version >= self.version


@dataclass(frozen=True)
class ReadingRules:
    """The rules of one version. From 3 on, each kind of data set counts its versions by itself.

    >>> ReadingRules(4).joins_classes_by_name, ReadingRules(5).joins_classes_by_name
    (False, True)
    """

    version: int

    # All data sets and partitions
    renumbers_numeric_labels = FromReading(1)
    """Numeric labels are numbered from 0 without gaps. Before, they were taken as class indices."""
    merges_spellings = FromReading(2)
    """Labels and client names that differ only in their spelling are one class or client."""
    splits_by_group = FromReading(2)
    """Test and validation samples are drawn so that each client, domain and class keeps a training sample."""
    keeps_precision = FromReading(2)
    """Samples stay in float64 if float32 would lose digits."""
    indexes_before_test_split = FromReading(2)
    """The indices in a partition's file count the samples before any are held out for testing."""

    # Token sequences
    pads_only_at_end = FromReading(2)
    """Only the end of a sequence is padding, and arrays may give the lengths."""

    # Images
    reads_images_as_displayed = FromReading(2)
    """Orientation, transparency, colour profile and bit depth are applied, and all splits get one dtype."""
    recognises_split_folders = FromReading(3)
    """Splits may have other names than `train` and `test`, and lie below the top folder."""
    names_test_domain = FromReading(4)
    """Beside folders of domains, the folder `test` is a domain of its name. Before, it was the first, without one."""

    # Texts
    checks_text_rows = FromReading(2)
    """Quotation marks in tab-separated files are parsed, and a surplus cell or a missing label is an error."""
    keeps_backslashes_in_texts = FromReading(3)
    sorts_text_labels_by_value = FromReading(4)
    """Labels that are all numbers are in the order of their values. Before, 10 came before 2."""
    simplifies_text_clients = FromReading(5)
    """A single pair of training and test files is no client, and files of one name are named by their folders."""
    simplifies_corpus_clients = FromReading(4)
    simplifies_chat_clients = FromReading(3)
    follows_text_class_labels = FromReading(5)
    """In a `ClassLabel`, -1 is a missing label, and a class without samples keeps its output of the model."""
    follows_text_parquet_labels = FromReading(6)
    """The `ClassLabel` of a Parquet file counts like that of a `datasets.Dataset`."""

    # Tables
    parses_table_cells = FromReading(2)
    """Dates, units and missing values are recognised, and a schema may be given."""
    marks_missing_for_generators = FromReading(3)
    """A generator learns which values are missing, instead of imputed ones."""
    keeps_backslashes_in_tables = FromReading(4)
    compares_client_files = FromReading(5)
    """The tables of clients are reduced to common columns, and identifiers that restart in each are left out."""
    simplifies_table_clients = FromReading(6)
    orders_table_clients = FromReading(6)
    """Clients keep the order of a list or dictionary, and otherwise have 2 before 10. Before, it was alphabetical."""
    needs_consecutive_answers = FromReading(6)
    """A 7, 8 or 9 is a missing-value code only beside consecutive numbers, and the label -1 is always a class."""
    keeps_all_classes = FromReading(7)
    """No number among a label's classes is taken for a missing-value code."""
    merges_rare_categories = FromReading(7)
    """A feature's rare categories become one, unless a schema declares them or `model.weights` has their features."""
    keeps_named_categories = FromReading(8)
    """A column in both `categorical` and `keep` is not merged, and a merge that would erase a column is refused."""
    follows_table_parquet_labels = FromReading(8)

    # Images of the Hub
    follows_hub_class_labels = FromReading(3)

    # Imported data sets
    reads_on_demand = FromReading(3)
    """Samples are read when a batch needs them, under seeds for all global generators. Before, each was read once."""
    finds_classes_in_subsets = FromReading(3)
    """The class names of the data sets within a Subset or ConcatDataset are used."""
    recognises_splits_by_name = FromReading(4)
    """Validation sets and the data sets of clients are recognised. Before, only positions counted."""
    infers_task_from_targets = FromReading(4)
    """Targets may be masks or multi-label rows, and the loss may choose among the possible kinds."""
    keeps_labels_and_bytes = FromReading(5)
    """A custom module gets its labels and uint8 samples unchanged."""
    joins_classes_by_name = FromReading(5)
    """Data sets with different lists of classes are joined by the names, not by the numbers."""
    takes_lists_as_clients = FromReading(5)
    """Each list of samples in a list is a client."""
    tests_on_validation_set = FromReading(5)
    """Without a test set, the validation set takes its place. Before, test samples were held out."""
    follows_imported_class_labels = FromReading(6)
    keeps_usable_unlabelled = FromReading(7)
    """A sample stored with -1 stays if a transform labels it, or if a custom loss or a GAN can do without its label."""
    scales_bytes_beside_floats = FromReading(7)
    """Byte images among float images become 0 .. 1. Before, only large sets did, and no tensors in version 6."""

    # The data set `encoded`
    has_own_version = FromReading(2)
    """Before, the version of `encoded` was also that of the data set that it encodes."""
    encodes_current_files = FromReading(3)
    """Images and texts are read by their current rules."""
    encodes_current_imports = FromReading(5)
    """Imported data sets and tables are read by their current rules."""
    encodes_random_samples_as_read = FromReading(6)
    """Before, a data set with random transforms was read again, by the rules of version 2."""
    encodes_current_clients_and_classes = FromReading(7)
    """Before, data sets were read by the rules of fedgen 0.8."""
    encodes_current_labels_and_domains = FromReading(8)
    """Before, imported data sets, images and tables were read by the rules of fedgen 0.9."""
    encodes_current_categories = FromReading(9)
    """Before, tables and texts were read by the rules of fedgen 0.10."""
