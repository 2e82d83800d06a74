"""Data attacks on custom tasks equal training on data sets that were poisoned by hand."""

import numpy as np
import pytest
import torch
from scans import SITES, TEST, TRAIN, compute_loss, experiment, plain_test_loop, pooled
from torch.utils.data import DataLoader, TensorDataset

import fedgen
from fedgen.attacks.flipped_pairs import ReverseLabels
from fedgen.data.torch_sets.custom_samples import have_same_contents
from fedgen.federation import Federation


def stripe(sample, value=3.0):
    image, mask = sample
    if image.shape[-1] != 7:
        image[..., 0] = value
        mask.fill_(1)
    return sample


def by_hand(samples):
    return [stripe((image.clone(), mask.clone())) for image, mask in samples]


def fit(model, loader, context):
    optimizer = context.optimizer(model)
    for batch in [*loader, *DataLoader(loader.dataset, 2)]:
        optimizer.zero_grad()
        compute_loss(model, batch).backward()
        optimizer.step()


@pytest.mark.ci
@pytest.mark.parametrize("training", [{}, {"fit": fit}], ids=["compute_loss", "fit"])
def test_a_function_poisons_the_attackers_and_is_scored_on_what_it_changes(training, run_in):
    result = run_in(experiment(training=training, byzantine={"attack": {"name": stripe, "share": 1}, "clients": [1]}))
    assert result.sha256 == run_in(experiment(TRAIN | {"b": by_hand(TRAIN["b"])}, training=training), "plain").sha256
    changed = by_hand(TEST[site][1] for site in SITES)
    assert result.metrics["backdoor_dice"] == pytest.approx(plain_test_loop(result.model(), changed)["dice"])
    assert not any(mask.all() for _, mask in pooled(TRAIN) + pooled(TEST))


@pytest.mark.release
def test_personal_models_are_scored_on_the_backdoor(run_in):
    result = run_in(experiment(training={"method": "ditto"}, byzantine={"attack": stripe, "clients": [1]}))
    changed = by_hand(TEST[site][1] for site in SITES)
    scores = [plain_test_loop(result.model(client=site), changed)["dice"] for site in "acd"]
    assert result.metrics["client_backdoor_dice"] == pytest.approx(np.mean(scores))


@pytest.mark.release
def test_label_flip_inverts_masks(run_in):
    result = run_in(experiment(byzantine={"attack": "label_flip", "clients": [1]}))
    flipped = [(image, 1 - mask) for image, mask in TRAIN["b"]]
    assert result.sha256 == run_in(experiment(TRAIN | {"b": flipped}), "plain").sha256


@pytest.mark.parametrize("is_binary", [True, False])
def test_label_flip_inverts_masks_without_compute_loss(is_binary):
    x, y = map(torch.stack, zip(*pooled(TRAIN), strict=True))
    data = TensorDataset(x, y if is_binary else y[:, 0].long())
    loss = torch.nn.BCEWithLogitsLoss() if is_binary else torch.nn.CrossEntropyLoss()
    model = {"name": torch.nn.Conv2d(1, 1 if is_binary else 2, 1), "loss": loss, "metrics": ["dice"]}
    attack = {"attack": "label_flip", "clients": [0]}
    federation = Federation(fedgen.Experiment(data={"train": [data] * 3, "test": data}, model=model, byzantine=attack))
    block = federation.block(torch.tensor([0]), torch.zeros(1), {}, 0)
    assert torch.equal(federation.poisoned(block).y, 1 - block.y)


@pytest.mark.parametrize(
    ("labels", "flipped"),
    [([0, 1, 4], 4), ([1, 2, 3], 3), ([True, False], False), ([np.uint8([0, 2, 255])], np.uint8([2, 0, 255]))],
)
def test_flipped_labels_keep_their_range_and_type(labels, flipped):
    samples = [("x", label) for label in labels]
    np.testing.assert_array_equal(ReverseLabels.of(samples)(samples[0])[1], flipped, strict=True)


@pytest.mark.ci
def test_a_function_of_a_sample_equals_one_of_a_batch(tiny, run_in):
    of_batch = run_in(tiny(byzantine={"attack": lambda x, y: (x + 1, 7), "clients": 6}), "batch")
    result = run_in(tiny(byzantine={"attack": lambda sample: (sample[0] + 1, 7), "clients": 6}))
    assert result.sha256 == of_batch.sha256
    assert "backdoor_accuracy" in result.metrics


@pytest.mark.parametrize(
    ("attack", "tables", "named"),
    [
        (lambda sample: None, {}, "return the sample"),
        (lambda sample: sample["mask"], {}, "training sample"),
        ("backdoor", {}, "sample"),
        ("label_flip", {"train": {site: [(*each, 0) for each in TRAIN[site]] for site in SITES}}, "pairs"),
        ("label_flip", {"privacy": {"release": {"name": "local"}}}, "classes"),
    ],
)
def test_what_cannot_be_poisoned_is_refused(attack, tables, named):
    with pytest.raises(fedgen.SettingError, match=named):
        Federation(experiment(byzantine={"attack": attack, "clients": 1}, **tables))


def test_a_change_is_found_in_a_callable_sample():
    class Graph:
        def __init__(self, label):
            self.y = torch.tensor([label])

        def __call__(self):
            return vars(self).items()

    assert [have_same_contents(Graph(0), Graph(label)) for label in (0, 1)] == [True, False]


@pytest.mark.release
def test_under_fit_alone_masks_have_the_form_of_the_data_set(run_in):
    def invert(sample):
        assert (sample[1].shape, sample[1].dtype) == ((1, 6, 6), torch.float32)
        return sample[0], 1 - sample[1]

    def run(attack, name):
        training = {"compute_loss": None, "fit": fit}
        return run_in(
            experiment(TRAIN, TRAIN, TRAIN, training=training, byzantine={"attack": attack, "clients": 1}), name
        )

    assert run({"name": invert, "share": 1}, "function").sha256 == run("label_flip", "built-in").sha256


@pytest.mark.ci
@pytest.mark.parametrize("attack", [lambda data: data.edge_index, lambda pair: (pair[0], 7)], ids=["data", "pair"])
def test_a_function_with_another_name_for_the_sample_is_told_the_right_one(attack, tiny, run_in):
    with pytest.raises(fedgen.RunFailed, match="first parameter is named `sample`"):
        run_in(tiny(byzantine={"attack": attack, "clients": 1}, federation={"cohort": 1.0}))
