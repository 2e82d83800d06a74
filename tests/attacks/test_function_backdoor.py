"""A plain function from (x, y) to (x, y) is a backdoor."""

import pytest
import torch

from fedgen import FedgenError, Result, SettingError, stress
from fedgen.federation import Federation


def stripe(x, y, target=7):
    x[..., 0] = 1.0
    return x, target


def relabel_threes(images, labels):
    images[labels == 3, :, 0] = torch.rand(8)
    return images, labels.masked_fill(labels == 3, 5)


def attacked(tiny, attack, **tables):
    return tiny(byzantine={"clients": [0, 1], "attack": attack}, **tables)


def test_it_poisons_a_share_of_the_attackers_samples_in_the_units_of_the_data(tiny):
    attack = {"name": stripe, "target": 2, "share": 0.25}
    federation = Federation(attacked(tiny, attack, data={"standardise": True}))
    block = federation.block(torch.arange(3), federation.method.initial_state(0)["model"], {}, 0)
    poisoned = federation.poisoned(block)
    is_changed = (poisoned.x != block.x).flatten(2).any(2)
    assert is_changed.sum(1).tolist() == [*(block.counts[:2] * 0.25 + 0.5).long().tolist(), 0]
    assert torch.equal(poisoned.y, block.y.masked_fill(is_changed, 2))
    assert torch.equal(poisoned.x[..., 1:], block.x[..., 1:])
    assert torch.allclose(federation.dataset.scaling.restored(poisoned.x[is_changed])[..., 0], torch.tensor(1.0))


@pytest.mark.ci
def test_its_success_rate_is_that_of_the_saved_model_on_relabelled_samples(tiny, run_in):
    experiment = attacked(tiny, stripe, federation={"rounds": 10, "cohort": 1.0}, training={"optimizer": {"lr": 0.3}})
    result = run_in(experiment)
    data = Federation(experiment).dataset
    x, target = stripe(data.test_x[data.test_y != 7], None)
    expected = float((result.model().eval()(x).argmax(1) == target).double().mean())
    assert result.metrics["backdoor_rate"] == pytest.approx(expected)
    assert expected > 0.8


def test_a_random_trigger_does_not_depend_on_the_block(tiny):
    federation = Federation(attacked(tiny, relabel_threes, data={"partition": "iid"}))
    start = federation.method.initial_state(0)["model"]
    together = federation.poisoned(federation.block(torch.tensor([0, 1]), start, {}, 0))
    alone = federation.poisoned(federation.block(torch.tensor([1]), start, {}, 0))
    assert torch.equal(together.x[1, : alone.longest], alone.x[0])
    assert federation.evaluations[-1].y.unique().tolist() == [5]


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (lambda x, y: x, "it returned a Tensor"),
        (lambda x, y: (x[:1], y[:1]), "shapes"),
        (lambda x, y: (x, 10), "label 10"),
        (lambda x, y: (x / 0, 7), "not finite"),
        (lambda img, label: None, "it returned a NoneType"),
        (lambda pixels, digits: (pixels, 7), "the first parameters of a backdoor are named x and y"),
        (lambda x, y: 1 / 0, "ZeroDivisionError"),
    ],
)
def test_a_wrong_result_is_explained(function, words, tiny):
    with pytest.raises(FedgenError, match=rf"byzantine\.attack.*{words}"):
        Federation(attacked(tiny, function)).evaluations  # noqa: B018


@pytest.mark.parametrize("setting", [{"share": 2}, {"colour": 1}])
def test_a_wrong_setting_is_refused(setting, tiny):
    with pytest.raises(SettingError, match=next(iter(setting))):
        Federation(attacked(tiny, {"name": stripe, **setting}))


@pytest.mark.release
def test_a_stress_test_scores_it_on_personalised_models_beside_its_rate_without_attackers(tiny, tmp_path):
    experiment = tiny(data={"client_test": 0.2}, training={"method": "ditto"}, federation={"cohort": 1.0})
    result = stress(experiment, rules=["median"], attacks=[stripe], out=tmp_path / "stress", runs_at_once=1)
    (score,) = (score for name, score in result.scores["median"].items() if "stripe" in name)
    assert score.clean_rates
    assert score.backdoor_rates == (Result.open(result.folder / score.folders[0]).metrics["client_backdoor_rate"],)
    assert "own models" in result.conditions
