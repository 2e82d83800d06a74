"""What would train otherwise than in transformers is refused, with a recipe that trains it alike."""

from copy import deepcopy

import pytest
import torch
from language_models import word_tokenizer
from token_records import assert_step_of_transformers, one_step, texts
from torch import nn
from torch.utils.data import Dataset, IterableDataset

from fedgen import SettingError, resume, run
from fedgen.data.torch_sets import token_records
from fedgen.server.run import loop_choice

pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import peft
import transformers as hf

pytestmark = pytest.mark.needs("hub")

SIZES = {"vocab_size": 40, "hidden_size": 8, "num_hidden_layers": 1, "intermediate_size": 8, "pad_token_id": 0}
HEADS = {"num_attention_heads": 2, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
OWN_LOSS = {"compute_loss": lambda model, batch: model(**batch).loss}
TOKENS = [word_tokenizer()(text)["input_ids"] for text in texts(8)]
LABELLED = [{"input_ids": ids, "attention_mask": [1] * len(ids), "labels": ids[0] % 2} for ids in TOKENS]
CAUSAL = [{"input_ids": ids, "attention_mask": [1] * len(ids), "labels": ids} for ids in TOKENS]


def xlnet(**options):
    sizes = {"vocab_size": 40, "d_model": 8, "n_layer": 1, "n_head": 2, "d_inner": 8, "pad_token_id": 0}
    return hf.XLNetForSequenceClassification(hf.XLNetConfig(**sizes, dropout=0.0, summary_last_dropout=0.0, **options))


def mixture(**options):
    sizes = SIZES | {"num_attention_heads": 2, "num_key_value_heads": 2, "num_local_experts": 3}
    return hf.MixtralForCausalLM(hf.MixtralConfig(**sizes, **{"router_aux_loss_coef": 1.0} | options))


READ_LAST_POSITION = {
    "xlnet": xlnet,
    "peft": lambda: peft.get_peft_model(xlnet(), peft.LoraConfig(target_modules=["layer_1"], task_type="SEQ_CLS")),
    "xlm": lambda: hf.XLMForSequenceClassification(
        hf.XLMConfig(vocab_size=40, emb_dim=8, n_layers=1, n_heads=2, summary_type="last", pad_index=0, pad_token_id=0)
    ),
}
READ_TEXT = {
    "first": lambda: xlnet(summary_type="first"),
    "mean": lambda: xlnet(summary_type="mean"),
    "fnet": lambda: hf.FNetForSequenceClassification(hf.FNetConfig(**SIZES)),
    "gpt2": lambda: hf.GPT2ForSequenceClassification(
        hf.GPT2Config(vocab_size=40, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0, summary_type="last")
    ),
}


@pytest.mark.parametrize("name", READ_LAST_POSITION)
def test_a_classifier_of_the_last_position_is_refused(name, tmp_path):
    with pytest.raises(SettingError, match=r'last position.*compute_loss.*padding_side="left"'):
        run(one_step(LABELLED, READ_LAST_POSITION[name]()), tmp_path)


@pytest.mark.parametrize("name", READ_TEXT)
def test_other_classifiers_train(name, tmp_path):
    assert run(one_step(LABELLED, READ_TEXT[name]()), tmp_path).state == "completed"


def test_the_recipe_that_pads_on_the_left_takes_the_step_of_transformers(tmp_path):
    tokenizer, model = word_tokenizer(), xlnet()
    tokenizer.padding_side = "left"
    collate = hf.DataCollatorWithPadding(tokenizer)
    result = run(one_step(LABELLED, model, data={"collate": collate}, training=OWN_LOSS), tmp_path)
    assert_step_of_transformers(result, model, collate(LABELLED))


def test_a_balancing_loss_is_refused_and_its_recipe_takes_the_step_of_transformers(tmp_path):
    model = mixture(output_router_logits=True)
    with pytest.raises(SettingError, match=r"balancing loss.*compute_loss.*DataCollatorForSeq2Seq"):
        run(one_step(CAUSAL, model), tmp_path / "refused")
    collate = hf.DataCollatorForSeq2Seq(word_tokenizer())
    result = run(one_step(CAUSAL, model, data={"collate": collate}, training=OWN_LOSS), tmp_path / "run")
    assert not [warning for warning in result.warnings if "balancing" in warning]
    assert_step_of_transformers(result, model, collate(deepcopy(CAUSAL)))


@pytest.mark.parametrize("options", [{}, {"output_router_logits": True, "router_aux_loss_coef": 0.0}])
def test_a_mixture_without_a_balancing_loss_trains(options, tmp_path):
    assert run(one_step(CAUSAL, mixture(**options)), tmp_path).state == "completed"


@pytest.mark.parametrize(
    ("records", "make", "fault"),
    [(LABELLED, xlnet, "last position"), (CAUSAL, lambda: mixture(output_router_logits=True), "balancing loss")],
)
def test_a_stored_run_resumes_as_it_began_with_a_warning(records, make, fault, tmp_path, monkeypatch):
    experiment = one_step(records, make())
    with monkeypatch.context() as release:
        release.setattr(loop_choice, "check_like_transformers", lambda *_: None)
        whole = run(experiment.replace(federation={"rounds": 2}), tmp_path / "whole")
        run(experiment, tmp_path / "run")
    resumed = resume(tmp_path / "run", rounds=2)
    assert resumed.sha256 == whole.sha256
    assert [warning for warning in resumed.warnings if fault in warning]


class Masked(Dataset):
    """Masks one token of each text, and a random one if the data set `varies`. It draws a number in any case."""

    def __init__(self, varies=True):
        self.varies = varies

    def __len__(self):
        return len(TOKENS)

    def __getitem__(self, number):
        ids = TOKENS[number]
        place = int(torch.randint(len(ids), ())) * self.varies
        labels = [token if each == place else -100 for each, token in enumerate(ids)]
        return {"input_ids": [*ids[:place], 3, *ids[place + 1 :]], "attention_mask": [1] * len(ids), "labels": labels}


def masked_model():
    return hf.BertForMaskedLM(hf.BertConfig(**SIZES, **HEADS))


@pytest.mark.release
def test_random_masks_are_refused_and_their_recipe_draws_them_in_each_step(tmp_path):
    with pytest.raises(SettingError, match=r"random masks.*compute_loss.*DataCollatorForTokenClassification"):
        run(one_step(Masked(), masked_model()), tmp_path / "refused")
    masks = set()

    def compute_loss(model, batch):
        masks.update(tuple(row) for row in batch["input_ids"].tolist() if model.training)
        return model(**batch).loss

    data = {"collate": hf.DataCollatorForTokenClassification(word_tokenizer())}
    run(
        one_step(Masked(), masked_model(), data=data, training={"compute_loss": compute_loss, "steps": 20}),
        tmp_path / "run",
    )
    assert len({tuple(token for token in row if token) for row in masks}) > 3 * len(TOKENS)


def test_fixed_masks_train_beside_random_ones_for_testing(tmp_path):
    assert run(one_step(Masked(varies=False), masked_model(), data={"test": Masked()}), tmp_path).state == "completed"


def test_a_stored_run_keeps_the_masks_that_it_has_drawn(tmp_path, monkeypatch):
    experiment = one_step(Masked(), masked_model())
    with monkeypatch.context() as release:
        release.setattr(token_records, "_are_redrawn", lambda split: False)
        whole = run(experiment.replace(federation={"rounds": 2}), tmp_path / "whole")
        run(experiment, tmp_path / "run")
    assert resume(tmp_path / "run", rounds=2).sha256 == whole.sha256


class MaskedPairs(Masked):
    def __getitem__(self, number):
        ids, is_masked = torch.arange(4, 12), torch.arange(8) == torch.randint(8, ())
        return ids.masked_fill(is_masked, 3), ids.masked_fill(~is_masked, -100)


def test_the_random_masks_of_pairs_are_refused_too(tmp_path):
    model = {"name": nn.Embedding(12, 12), "loss": "token_cross_entropy"}
    with pytest.raises(SettingError, match=r"masks other tokens.*compute_loss"):
        run(one_step(MaskedPairs(), model), tmp_path / "refused")

    def compute_loss(model, batch):
        return nn.functional.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())

    recipe = one_step(MaskedPairs(), nn.Embedding(12, 12), training={"compute_loss": compute_loss})
    assert run(recipe, tmp_path / "run").state == "completed"


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return (self.samples[number] for number in torch.randperm(len(self.samples)).tolist())


def test_the_random_masks_of_a_stream_are_refused(tmp_path):
    of_pairs = {"name": nn.Embedding(12, 12), "loss": "token_cross_entropy"}
    for name, samples, model in (("records", Masked(), masked_model()), ("pairs", MaskedPairs(), of_pairs)):
        with pytest.raises(SettingError, match=r"masks other tokens.*__getitem__.*compute_loss"):
            run(one_step(Stream(samples), model, data={"test": [samples[0], samples[1]]}), tmp_path / name)


def test_a_shuffled_stream_with_several_fixed_masks_of_each_text_trains(tmp_path):
    records = [Masked()[number % len(TOKENS)] for number in range(3 * len(TOKENS))]
    data = {"test": Stream(Masked())}
    assert run(one_step(Stream(records), masked_model(), data=data), tmp_path).state == "completed"
