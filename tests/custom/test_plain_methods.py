"""With the user's own modules, FedSyn, GGEUR, SPSA and Flag give the weights of plain PyTorch loops."""

import pytest
from plain_methods import GANS, compare_fedsyn, compare_flag, compare_ggeur, compare_spsa


@pytest.mark.ci
@pytest.mark.release(unless=["dcgan"])
@pytest.mark.parametrize("kind", GANS)
def test_fedsyn_equals_a_plain_loop(kind, tmp_path, monkeypatch):
    compare_fedsyn(kind, "cpu", tmp_path, monkeypatch)


@pytest.mark.ci
def test_ggeur_equals_a_plain_loop(tmp_path, monkeypatch):
    compare_ggeur("cpu", tmp_path, monkeypatch)


@pytest.mark.ci
def test_spsa_equals_a_plain_loop(tmp_path):
    compare_spsa("cpu", tmp_path)


@pytest.mark.ci
def test_flag_equals_a_plain_loop(tmp_path):
    compare_flag("cpu", tmp_path)
