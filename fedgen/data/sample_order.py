"""Reads and writes `shards.json.gz`, which records the order in which its lists count the samples.

The built-in images and `adult` are sorted when they are loaded (`Dataset.file_order`). Before 0.6, lists counted the
sorted samples. They now count those of the data's file, and a digest of that order is the file name in the gzip
header. The content stays plain lists, which other programs can read.
"""

import gzip
import json
import re
import zlib
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path

from fedgen.contracts.dataset import Dataset
from fedgen.data.partition import Shard

SHARDS = "shards.json.gz"

SORTED = "sorted"
"""The order of the lists that a run has written before 0.6."""

MARKED_HEADER = re.compile(rb"\x1f\x8b\x08\x08.{6}shards-in-order-([0-9a-f]+)\.json\0", re.DOTALL)

UNMARKED_HEADER = b"\x1f\x8b\x08" + bytes(6)
"""The header of those earlier files: no name, no time, and neither the fastest nor the best compression."""


def packed_lists(shards: Sequence[Shard], owners: Sequence[str], dataset: Dataset) -> bytes:
    """Return the gzipped JSON file from which the partition "file" reproduces these shards and their owners."""
    name, places = "", dataset.places
    if dataset.file_order is not None:
        places = dataset.file_order.places
        shards = [dataset.file_order.training[shard] for shard in shards]
        name = f"shards-in-order-{dataset.file_order.digest}.json"
    if places is not None:
        shards = [places.numbers[shard] for shard in shards]
    lists = [sorted(shard.tolist()) for shard in shards]
    text = json.dumps(dict(zip(owners, lists, strict=True)) if owners else lists, separators=(",", ":"))
    packed = BytesIO()
    with gzip.GzipFile(name, "wb", compresslevel=3, fileobj=packed, mtime=0) as file:
        file.write(text.encode())
    return packed.getvalue()


def recorded_order(path: Path) -> str:
    """Return the order of a file of lists: a `FileOrder.digest`, `SORTED`, or "" if no run has written the file."""
    try:
        with path.open("rb") as file:
            header = file.read(64)
        if marked := MARKED_HEADER.match(header):
            return marked[1].decode()
        if path.name == SHARDS:
            return SORTED
        if not header.startswith(UNMARKED_HEADER):
            return ""
        with gzip.open(path) as content:  # a copy under another name has no spaces between its numbers
            return SORTED if re.match(rb'(\[|\{"[^"]*":)\[\d+,\d', content.read(256)) else ""
    except OSError, EOFError, zlib.error:  # the reader of the lists reports it
        return ""
