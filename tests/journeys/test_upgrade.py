"""A study that the last release began continues after an upgrade."""

import pytest
from paths import ROOT
from released_code import RELEASE, extract_code, study_script

pytestmark = pytest.mark.ci

RULES = 4


def test_more_seeds_keep_the_runs_of_the_last_release(tmp_path, tmp_path_factory):
    run_ids = study_script(tmp_path)
    stored = run_ids(extract_code(RELEASE, tmp_path_factory))
    assert len(stored) == RULES + 1  # the script also makes a single run
    with_more_seeds = run_ids(ROOT, "--seeds", "2")
    assert with_more_seeds > stored
    assert len(with_more_seeds - stored) == RULES
