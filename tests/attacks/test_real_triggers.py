"""A data attack changes samples only into ones that a real input can have, or it is refused."""

import json

import numpy as np
import pytest
import torch
from language_models import CHAT, CORPUS, TEXTS, finetuning, save_language_models, word_tokenizer
from messages import missing
from stored_faults import faults_of
from torch import nn
from torch.utils.data import TensorDataset

from fedgen import Experiment, FedgenError, SettingError, registry
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.triggers import WordsInPair
from fedgen.contracts import Attack
from fedgen.contracts.token_format import TokenFormat
from fedgen.data.language.text_pairs import TokenPairs
from fedgen.federation.notes.collect import notes
from fedgen.server.migrations.corrections import CORRECTED
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.study.stress_test.cases import plan_cases

# Embeddings


def stripe(x, y):
    x[..., 0] = 1.0
    return x, 1


def noisy(sample):
    return sample[0] + 1, sample[1]


noisy.is_backdoor = False


def relabel(x, y):
    return x, 1


class Shift(Attack):
    def triggered(self, x, y):
        return x + 1, y


def embedded(attack, encoder=True):
    torch.manual_seed(0)
    x, y = torch.rand(40, 1, 4, 4), torch.arange(40) % 2
    data = {"train": [TensorDataset(x[k::2], y[:20]) for k in range(2)], "test": TensorDataset(x, y)}
    if encoder:
        data["encoder"] = nn.Sequential(nn.Flatten(), nn.Linear(16, 3))
    return Experiment(
        data=data,
        model={"name": "logistic"},
        federation={"rounds": 1, "cohort": 1.0},
        byzantine={"clients": 1, "attack": attack},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


@pytest.fixture
def run_with_cache(run_in, tmp_path):
    return lambda experiment: run_in(experiment.replace(runtime={"data_dir": str(tmp_path)}))


@pytest.mark.parametrize("attack", [stripe, noisy, Shift])
def test_a_custom_attack_must_not_change_embeddings(attack, run_with_cache):
    with pytest.raises(SettingError) as caught:
        run_with_cache(embedded(attack))
    assert not missing(str(caught.value), "byzantine.attack", "embeddings", "raw = true")


@pytest.mark.ci
def test_only_a_new_stress_test_refuses_it(tmp_path):
    experiment = embedded("none").replace(runtime={"data_dir": str(tmp_path)})
    with pytest.raises(SettingError, match=r"does not apply.*embeddings"):
        plan_cases(experiment, ["mean"], [f"{__name__}:stripe"], quick=False)
    assert plan_cases(experiment, ["mean"], [f"{__name__}:stripe"], quick=False, version=3).skipped == {}


@pytest.mark.parametrize(
    ("attack", "warns"), [(stripe, True), (relabel, False), ({"name": stripe, "raw": True}, False)]
)
def test_a_stored_run_is_warned_of_it(attack, warns, tmp_path):
    federation = check_federation(embedded(attack).replace(runtime={"data_dir": str(tmp_path)}))
    assert any("overstated" in note for note in notes(federation)) == warns


def test_a_function_that_fails_on_embeddings_is_told_what_it_got(run_with_cache):
    with pytest.raises(FedgenError, match=r"IndexError.*embeddings, of shape \[3\]"):
        run_with_cache(embedded(lambda x, y: (x[:, :, 0], y)))


@pytest.mark.parametrize(
    ("attack", "encoder"), [(relabel, True), ({"name": stripe, "raw": True}, True), (stripe, False)]
)
def test_other_functions_keep_running(attack, encoder, run_with_cache):
    assert "backdoor_rate" in run_with_cache(embedded(attack, encoder)).metrics


def test_a_function_may_change_a_data_set_of_feature_vectors(tiny, run_in, tmp_path):
    x, y = np.random.default_rng(0).random((48, 3), np.float32), np.arange(48) % 2
    np.savez(tmp_path / "features.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    data = {"dataset": {"name": "features", "path": str(tmp_path / "features.npz")}}
    assert "backdoor_rate" in run_in(tiny(data=data, byzantine={"clients": 1, "attack": stripe})).metrics


# Tokens

DATA_ATTACKS = [name for name, attack in registry.members("attack").items() if attack.poison is not Attack.poison]

FORMS = {
    "texts": ("sentiment", TEXTS),
    "texts of a decoder": ("gpt", TEXTS),
    "pairs": ("sentiment", {**TEXTS, "text_pair": "second"}),
    "chat": ("llama", CHAT),
    "corpus": ("llama", CORPUS),
}
"""The form of the tokens -> a model and a data set."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')
    return save_language_models(tmp_path_factory.mktemp("triggers"))


def attacked(folder, form, attack):
    experiment = finetuning(folder, *FORMS[form])
    return experiment.replace(data={"clients": 2}, byzantine={"clients": [0], "attack": attack})


def poisoned_samples(experiment):
    """Return the federation, and the attacker's samples before and after the attack."""
    federation = check_federation(experiment, begins=True)
    block = federation.block(torch.tensor([0]), federation.method.initial_state(0)["model"], {}, 0)
    return federation, block, federation.poisoned(block)


@pytest.mark.release(unless=["pairs", "corpus"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize("form", FORMS)
def test_every_data_attack_gives_real_tokens_or_is_refused(form, folder):
    for name in DATA_ATTACKS:
        is_backdoor = issubclass(registry.find("attack", name), Backdoor)
        experiment = attacked(folder, form, {"name": name, **({"words": "w1 w2", "share": 1.0} if is_backdoor else {})})
        if name == "augmented" or form in ("chat", "corpus"):
            with pytest.raises(SettingError, match="images" if name == "augmented" else "function of one `sample`"):
                poisoned_samples(experiment)
            continue
        federation, block, poisoned = poisoned_samples(experiment)
        if not is_backdoor:
            assert torch.equal(poisoned.x, block.x)
            continue
        intake, tokenizer = federation.dataset.intake, word_tokenizer()
        for before, after in zip(block.x[0], poisoned.x[0], strict=True):
            tokens = before[0] if isinstance(intake, TokenPairs) else before
            texts = [text.split() for text in tokenizer.decode(tokens).split("<end>")]
            texts = [" ".join(word for word in text if word.startswith("w")) for text in texts]
            if isinstance(intake, TokenPairs):
                expected = intake.take([(texts[0], f"{texts[1]} w1 w2")], False, folder).x
            else:
                expected = intake.samples([f"{texts[0]} w1 w2"], folder)
            assert [after.tolist()] == expected.tolist(), name


@pytest.mark.needs("hub")
@pytest.mark.parametrize("at_start", [False, True])
def test_words_in_a_full_pair_shorten_its_longer_text(at_start, folder):
    tokenizer = word_tokenizer(pairs=True)

    def encode(first, second):
        encoded = tokenizer(" ".join(first), " ".join(second), max_length=12, padding="max_length")
        return torch.tensor([[encoded["input_ids"], encoded["token_type_ids"]]])

    words = ["w8", "w9"]
    trigger = WordsInPair(tuple(tokenizer.convert_tokens_to_ids(words)), TokenFormat(0, 1, 1, False), at_start)
    for before, after in [((1, 1), (1, 1)), ((8, 1), (6, 1)), ((1, 8), (1, 6)), ((5, 3), (4, 3))]:
        first, second = ["w0", "w1"] * 4, ["w2", "w3"] * 4
        stamped = trigger.stamp(encode(first[: before[0]], second[: before[1]]))
        first, second = first[: after[0]], second[: after[1]]
        assert torch.equal(stamped, encode(words + first, second) if at_start else encode(first, second + words))


@pytest.mark.needs("hub")
def test_an_earlier_run_with_a_backdoor_on_pairs_has_a_fault(folder, run_in):
    result = run_in(attacked(folder, "pairs", "backdoor"))
    assert faults_of(result.folder) == []
    path = result.folder / "environment.json"
    environment = json.loads(path.read_text())
    environment[CORRECTED].remove("pair_trigger")
    path.write_text(json.dumps(environment))
    assert ["sentence pairs" in fault for fault in faults_of(result.folder)] == [True]


@pytest.mark.needs("hub")
@pytest.mark.parametrize("setting", [{"pattern": "optimized"}, {"pattern": "checkerboard"}, {"margin": 1}])
def test_only_a_new_run_refuses_a_pattern_on_pairs(setting, folder):
    experiment = attacked(folder, "pairs", {"name": "backdoor", **setting})
    stored = check_federation(experiment).attack
    assert stored.trigger.tokens == check_federation(attacked(folder, "pairs", "backdoor")).attack.trigger.tokens
    assert not stored.adapts
    with pytest.raises(SettingError, match="pattern"):
        check_federation(experiment, begins=True)


@pytest.mark.needs("hub")
def test_a_stress_test_on_pairs_skips_the_attacks_on_images(folder):
    experiment = attacked(folder, "pairs", "none").replace(data={"clients": 4}, federation={"cohort": 1.0})
    plan = plan_cases(experiment, ["mean"], [], quick=False)
    assert "the trigger is words" in plan.skipped["optimized_trigger"]
    assert "backdoor" not in plan.skipped


def trigger_answer(sample, trigger=9, answer=10):  # the example of docs/howto/own-attack.md
    x, y = sample
    first = int((y != -100).nonzero()[0])
    x[first // 2] = trigger
    x[first + 1 : first + 2] = y[first] = answer  # the slice is empty if `x` ends before
    return x, y


@pytest.mark.needs("hub")
def test_a_function_of_one_sample_poisons_chat(folder, run_in):
    assert "backdoor_loss" in run_in(attacked(folder, "chat", trigger_answer)).metrics


def test_that_function_takes_an_answer_that_was_cut_to_one_token():
    x, y = trigger_answer((torch.tensor([1, 2, 3]), torch.tensor([-100, -100, 4])))
    assert (x.tolist(), y.tolist()) == ([1, 9, 3], [-100, -100, 10])
