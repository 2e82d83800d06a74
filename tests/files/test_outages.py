"""Errors of a file system are retried if they may pass, and never taken for a missing file."""

import errno
import glob
import os
import sqlite3
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import DEFAULT, Mock, patch

import pytest

from fedgen.data.archive import read_weights
from fedgen.data.hub_datasets import dataset_revision
from fedgen.data.hub_models import _local_model
from fedgen.data.vision.image_decoding import open_image, size_of
from fedgen.files import tensor_reading
from fedgen.files.atomic import Unwritable, sync, write_text
from fedgen.files.disk_cache import DiskCache
from fedgen.files.folders import expand_pattern, files_below
from fedgen.files.parquet import parquet_records, read_parquet
from fedgen.files.shared import outages
from fedgen.files.shared.outages import Unavailable, exists, list_folder, with_retries, without_pauses_when


def failure(number):
    return OSError(number, os.strerror(number))


@pytest.fixture
def no_pauses(monkeypatch):
    monkeypatch.setattr(outages, "PAUSES_S", (0, 0, 0))


@pytest.mark.parametrize(("number", "tries"), [(errno.EIO, 4), (errno.ESTALE, 4), (errno.EACCES, 1)])
@pytest.mark.parametrize(("call", "ask"), [("stat", exists), ("listdir", list_folder)])
def test_an_error_is_no_answer(no_pauses, tmp_path, number, tries, call, ask):
    with patch(f"os.{call}", side_effect=failure(number)) as failing, pytest.raises(Unavailable, match=tmp_path.name):
        ask(tmp_path)
    assert failing.call_count == tries
    assert not ask(tmp_path / "absent")


@pytest.mark.parametrize("name", ["ECOMM", "EREMOTEIO"])
def test_an_outage_of_beegfs_is_retried(no_pauses, name):
    if not hasattr(errno, name):
        pytest.skip("only Linux has this error")
    assert with_retries(Mock(side_effect=[failure(getattr(errno, name)), "read"])) == "read"


def test_a_folder_whose_type_cannot_be_read_is_not_left_out(no_pauses, tmp_path):
    entry = Mock(is_dir=Mock(side_effect=failure(errno.EIO)))
    entry.name = "run"
    with patch("os.scandir", lambda folder: nullcontext([entry])), pytest.raises(Unavailable):
        outages.find_files(tmp_path, "*.json")


def test_weights_without_permission_are_neither_damaged_nor_missing(tiny, run_in):
    result = run_in(tiny(data={"validation": 0.2}))
    open_file = Path.open

    def open_others(path, *arguments, **keywords):
        if path.suffix == ".safetensors":
            raise failure(errno.EACCES)
        return open_file(path, *arguments, **keywords)

    with (
        patch.object(tensor_reading, "safe_open", side_effect=FileNotFoundError),
        patch.object(Path, "open", open_others),
    ):
        for read in (lambda: result.model(best=True), lambda: read_weights(str(result.folder))):
            with pytest.raises(Unavailable, match="let this user read it"):
                read()


def test_a_stop_ends_the_pauses_but_not_the_tries():
    action = Mock(side_effect=[failure(errno.EIO)] * 3 + ["read"])
    with patch.object(outages, "sleep") as sleep, without_pauses_when(lambda: sleep.call_count >= 2):
        assert with_retries(action) == "read"
    assert sleep.call_count == 2


@pytest.mark.parametrize(
    ("number", "advice", "tries"),
    [(errno.ENOSYS, "append to files and rename", 1), (errno.EIO, "connection", 4), (errno.ENOSPC, "disk space", 1)],
)
def test_a_failed_write_has_the_advice_of_its_cause(no_pauses, tmp_path, number, advice, tries):
    with patch("os.replace", side_effect=failure(number)) as failing, pytest.raises(Unwritable, match=advice):
        write_text(tmp_path / "a", "text")
    assert (failing.call_count, os.listdir(tmp_path)) == (tries, [])


def test_only_a_folder_need_not_be_synced(tmp_path):
    write_text(tmp_path / "a", "text")
    with patch("os.fsync", side_effect=failure(errno.EINVAL)):
        sync(tmp_path)
        with pytest.raises(OSError, match="Invalid argument"):
            sync(tmp_path / "a")


@pytest.mark.parametrize("pattern", ["*.csv", "*/a.csv", "**/*.csv", "x/**", "*/.h*", "[xy]/?.csv", "HOME/*/*.csv"])
def test_a_pattern_matches_what_glob_does(tmp_path, monkeypatch, pattern):
    for name in ("a.csv", ".b.csv", "x/a.csv", "x/.h.csv", "x/z/c.csv", "y/a.csv", ".w/a.csv"):
        write_text(tmp_path / name, "1")
    monkeypatch.chdir(tmp_path)
    pattern = pattern.replace("HOME", str(tmp_path))
    expected = sorted(filter(os.path.isfile, glob.glob(pattern, recursive=True)))
    assert expand_pattern(tmp_path, pattern, "key") == expected


@pytest.mark.parametrize("find", [files_below, lambda home: expand_pattern(home, "*/*.csv", "key")])
def test_a_subfolder_of_data_is_not_left_out_in_an_outage(no_pauses, tmp_path, find, monkeypatch):
    monkeypatch.chdir(tmp_path)  # which is searched first
    for name in ("x/a.csv", "y/a.csv"):
        write_text(tmp_path / name, "1")

    def list_or_fail(folder, listdir=os.listdir):
        if folder.name == "y":
            raise failure(errno.EIO)
        return listdir(folder)

    with patch("os.listdir", list_or_fail), pytest.raises(Unavailable):
        find(tmp_path)


@pytest.mark.parametrize("revision_of", [dataset_revision, _local_model])
@pytest.mark.parametrize(("folder", "number"), [("own", errno.EACCES), ("own/x", errno.EIO)])
def test_an_outage_gives_a_local_folder_no_other_revision(no_pauses, tmp_path, revision_of, folder, number):
    for name in ("own/config.json", "own/x/a.json"):
        write_text(tmp_path / name, "{}")

    def list_or_fail(path, scandir=os.scandir):
        if str(path) == str(tmp_path / folder):
            raise OSError(number, os.strerror(number), str(path))
        return scandir(path)

    with patch("os.scandir", list_or_fail), pytest.raises(Unavailable):
        revision_of(str(tmp_path / "own"), None)


def test_a_cache_that_cannot_be_locked_is_waited_for_once(tmp_path):
    busy = sqlite3.OperationalError("database is locked")
    busy.sqlite_errorcode = sqlite3.SQLITE_BUSY
    cache = DiskCache(tmp_path / "cache.sqlite")
    with patch("sqlite3.connect", side_effect=busy) as connect:
        cache.keep(b"a", b"1")
        assert [cache.get(b"a"), cache.get(b"b")] == [None, None]
    assert connect.call_count == 1


def check_retries(target, real, read):
    """One error of the library's function changes nothing, and a lasting one is not taken for damage."""
    expected = read()
    with patch(target, wraps=real, side_effect=[failure(errno.EIO), DEFAULT]):
        assert read() == expected
    with patch(target, side_effect=failure(errno.EIO)), pytest.raises(Unavailable):
        read()


@pytest.mark.parametrize("read", [size_of, lambda file: open_image(file, 2).tobytes()])
def test_an_image_is_read_again(no_pauses, tmp_path, read):
    images = pytest.importorskip("PIL.Image")
    images.new("RGB", (2, 3)).save(tmp_path / "a.png")
    check_retries("PIL.Image.open", images.open, lambda: read(tmp_path / "a.png"))


@pytest.mark.parametrize("read", [read_parquet, parquet_records])
def test_a_parquet_file_is_read_again(no_pauses, tmp_path, read):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"a": [1, 2]}), tmp_path / "a.parquet")
    check_retries("pyarrow.parquet.read_table", parquet.read_table, lambda: read(tmp_path / "a.parquet"))
