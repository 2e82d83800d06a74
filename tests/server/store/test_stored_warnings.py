"""The warnings that version 0.5 stored without a topic."""

import pytest

from fedgen.server.store.stored_warnings import stored_warnings


@pytest.mark.parametrize(
    ("reason", "topic"),
    [
        ("a.yaml has changed since the study began, so its runs may have read different versions", "changed_input"),
        ("this run began with a fault that is now corrected: a wrong rate", "corrected"),
        ("workers wrote a.pt into a temporary copy of your project, so these files will be lost", "lost_files"),
        ("the run has noise, but reports no epsilon because of a robust rule", "no_epsilon"),
    ],
)
def test_a_warning_that_tables_must_keep_gets_its_topic(reason, topic, tmp_path):
    (warning,) = stored_warnings(tmp_path, {"warnings": [{"level": "warning", "reason": reason}]})
    assert warning.topic == topic
