"""A file that only one node lacks is that node's fault, and no client's."""

from pathlib import Path

import pytest

from fedgen import machine_faults as faults
from fedgen.clients.project import files


def test_a_file_of_the_projects_copy_is_reported_and_excused_by_the_drivers_name(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "private_folder", lambda: tmp_path)
    monkeypatch.setattr(files, "_unpacked", [Path("/lab")])
    # These two are patched so that they are restored after the test.
    monkeypatch.setattr(faults, "_absent_files", None)
    monkeypatch.setattr(faults, "_driver_path", str)
    absent = set()
    faults.blame_machine_for_files(absent, files.driver_path)
    error = FileNotFoundError(2, "No such file", files.relocate("/lab/table.csv"))
    with pytest.raises(faults.MachineFault) as raised:
        faults.check_machine(error)
    assert raised.value.file == "/lab/table.csv"
    absent.add(raised.value.file)
    faults.check_machine(error)
