"""A tokenizer's records train as they do in transformers."""

import pytest
import torch
from language_models import save_language_models, word_tokenizer
from messages import missing
from token_records import assert_step_of_transformers, collated, one_step, padded, tagged, texts
from torch.utils.data import TensorDataset

from fedgen import SettingError, export, load_data, predict, resume, run
from fedgen.federation import Federation
from fedgen.federation.samples import load_dataset, reusing_data

pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import datasets
import transformers as hf

pytestmark = pytest.mark.needs("hub")

END = 1
"""The end-of-text token."""


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return save_language_models(tmp_path_factory.mktemp("models"))


def causal(models):
    return hf.AutoModelForCausalLM.from_pretrained(models / "gpt")


def classifier(models, name="masked", **settings):
    torch.manual_seed(0)
    return hf.AutoModelForSequenceClassification.from_pretrained(models / name, **settings)


def plain_texts(count=8):
    """Each text ends with the end token, and its labels are its tokens."""
    rows = [[*word_tokenizer()(text)["input_ids"], END] for text in texts(count)]
    return [{"input_ids": row, "attention_mask": [1] * len(row), "labels": row} for row in rows]


def without(records, *columns):
    return [{key: value for key, value in record.items() if key not in columns} for record in records]


def pairs(label=lambda row: row % 2):
    encoded = map(word_tokenizer(pairs=True), texts(8), texts(8, seed=1), strict=False)
    return [{**each, "label": label(row)} for row, each in enumerate(encoded)]


def translations():
    encoded = (word_tokenizer()(text, text_target=answer) for text, answer in zip(texts(8), texts(8, 1), strict=True))
    return [*map(dict, encoded)]


def shifted(records, last):
    return [{**record, "labels": [*record["input_ids"][1:], last]} for record in records]


CAUSAL_FORMS = {
    "unpadded": lambda records: records,
    "without labels": lambda records: without(records, "labels"),
    "only ids": lambda records: without(records, "labels", "attention_mask"),
    "padded with the end token": lambda records: padded(records, token=END, label=END),
    "padded on the left": lambda records: padded(records, "left", token=END, label=END),
    "padded without a mask": lambda records: without(padded(records), "attention_mask"),
    "already shifted": lambda records: padded(shifted(records, -100)),
    "shifted and cut": lambda records: [
        {"input_ids": each["input_ids"][:-1], "labels": each["input_ids"][1:]} for each in records
    ],
    "beside a class": lambda records: [{**each, "label": 1, "text": "a"} for each in without(records, "labels")],
    "tensors of a tokenizer": lambda records: [{key: torch.tensor([each[key]]) for key in each} for each in records],
    "a data set": lambda records: datasets.Dataset.from_list(records).with_format("torch"),
    "a stream": lambda records: datasets.Dataset.from_list(records).to_iterable_dataset(),
}


@pytest.mark.parametrize("form", CAUSAL_FORMS)
def test_every_form_of_the_same_texts_scores_the_same_next_tokens(form, models):
    records = plain_texts()
    dataset = load_data(one_step(CAUSAL_FORMS[form](records), causal(models)))
    for record, x, y in zip(records, dataset.x, dataset.y, strict=True):
        tokens = record["input_ids"]
        assert x[: len(tokens) - 1].tolist() == tokens[:-1]
        assert y.tolist() == [*tokens[1:], *[-100] * (len(y) - len(tokens) + 1)]


@pytest.mark.parametrize("column", ["completion_mask", "assistant_masks"])
@pytest.mark.parametrize("are_shifted", [False, True])
def test_a_mask_of_the_answer_selects_the_scored_tokens(column, are_shifted, models):
    records = [{**each, column: [0, 0, *each["attention_mask"][2:]]} for each in plain_texts()]
    dataset = load_data(one_step(shifted(records, -100) if are_shifted else records, str(models / "gpt")))
    assert [y[y != -100].tolist() for y in dataset.y] == [each["input_ids"][2:] for each in records]


def test_a_causal_model_takes_the_step_of_transformers(models, tmp_path):
    records = plain_texts()
    experiment = one_step(padded(records, "left", token=END, label=END), causal(models))
    assert (experiment.model.loss, experiment.data.partition.name) == ("token_mean_cross_entropy", "iid")
    result = run(experiment, tmp_path / "run")
    assert_step_of_transformers(result, causal(models), collated(records))
    assert {"perplexity", "token_accuracy"} <= result.metrics.keys()


@pytest.mark.parametrize("side", ["left", "right"])
def test_an_encoder_decoder_model_takes_the_step_of_transformers(side, models, tmp_path):
    records = translations()
    result = run(one_step(padded(records, side, label=0), str(models / "t5")), tmp_path / "run")
    assert_step_of_transformers(result, hf.AutoModelForSeq2SeqLM.from_pretrained(models / "t5"), collated(records))


TEXT_TASKS = {
    "classes": (lambda row: row % 2, 2, "accuracy"),
    "scores": (lambda row: row / 3, 1, "r_squared"),
    "scores of 0 and 1": (lambda row: float(row % 2), 1, "r_squared"),
    "several labels": (lambda row: (float(row % 2), 1.0, float(row > 3)), 3, "label_f1"),
    "soft labels": (lambda row: (row / 8, 0.9, 0.0), 3, "loss"),
}


@pytest.mark.release(unless=["classes", "scores of 0 and 1"])
@pytest.mark.parametrize("task", TEXT_TASKS)
def test_a_classifier_of_pairs_takes_the_step_of_transformers(task, models, tmp_path):
    label, outputs, metric = TEXT_TASKS[task]
    records = pairs(label)
    result = run(one_step(padded(records, "left"), classifier(models, num_labels=outputs)), tmp_path / "run")
    assert_step_of_transformers(result, classifier(models, num_labels=outputs), collated(records))
    assert metric in result.metrics


@pytest.mark.release(unless=["several labels"])
@pytest.mark.parametrize("task", TEXT_TASKS)
def test_the_export_of_a_classifier_has_the_loss_of_its_run(task, models, tmp_path):
    label, outputs, _ = TEXT_TASKS[task]
    records = pairs(label)
    result = run(one_step(records, classifier(models, num_labels=outputs)), tmp_path / "run")
    export(result, tmp_path / "exported")
    loaded = hf.AutoModelForSequenceClassification.from_pretrained(tmp_path / "exported")
    assert loaded(**collated(records)).loss.item() == pytest.approx(result.metrics["loss"], rel=1e-4)


@pytest.mark.parametrize("name", ["masked", "llama"])
def test_the_mask_decides_if_a_text_ends_with_the_padding_token(name, models, tmp_path):
    records = without(pairs(), "token_type_ids")
    for record in records[::2]:
        record["input_ids"][-2:] = [0, 0]
    result = run(one_step(padded(records, token=5), classifier(models, name)), tmp_path / "run")
    assert_step_of_transformers(result, classifier(models, name), collated(records))


def test_a_written_loss_keeps_its_mean_over_sequences(models, tmp_path):
    records, model = plain_texts(), causal(models)
    result = run(one_step(records, {"name": causal(models), "loss": "token_cross_entropy"}), tmp_path / "run")
    torch.stack([model(**{key: torch.tensor([each[key]]) for key in each}).loss for each in records]).mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.5).step()
    torch.testing.assert_close(result.model().state_dict(), model.state_dict(), atol=1e-4, rtol=1e-4)
    assert "accuracy" in result.metrics


def test_a_loss_of_torch_gets_its_own_ignored_label(models, tmp_path):
    records = plain_texts()
    model = {"name": causal(models), "loss": torch.nn.CrossEntropyLoss(ignore_index=0)}
    result = run(one_step(without(padded(records, label=0), "attention_mask"), model), tmp_path / "run")
    assert_step_of_transformers(result, causal(models), collated(records))


def test_other_labels_stay_in_place_only_under_a_written_loss(models):
    records = [{**each, "labels": [token % 3 for token in each["input_ids"]]} for each in plain_texts()]
    with pytest.raises(SettingError, match="token_cross_entropy"):
        load_data(one_step(records, causal(models)))
    dataset = load_data(one_step(records, {"name": causal(models), "loss": "token_cross_entropy"}))
    assert [y[y != -100].tolist() for y in dataset.y] == [each["labels"] for each in records]


def test_tensors_have_the_task_of_lists(models):
    def as_tensors(records):
        return datasets.Dataset.from_list(records).with_format("torch")

    assert one_step(as_tensors(tagged(8)), str(models / "masked")).model.metrics == ("accuracy", "f1")
    model = {"name": str(models / "gpt"), "loss": torch.nn.CrossEntropyLoss()}
    dataset = load_data(one_step(as_tensors(padded(plain_texts())), model))
    assert [y[y != -100].tolist() for y in dataset.y] == [each["input_ids"][1:] for each in plain_texts()]


def test_the_last_token_before_unmasked_padding_may_have_any_label(models):
    records = padded(CAUSAL_FORMS["shifted and cut"](plain_texts()), label=0)
    assert load_data(one_step(records, causal(models))).y.tolist() == [each["labels"] for each in records]


def test_one_other_label_within_each_text_is_no_next_token(models):
    records = [{**each, "labels": [5, *[-100] * (len(each["labels"]) - 1)]} for each in plain_texts()]
    with pytest.raises(SettingError, match="token_cross_entropy"):
        load_data(one_step(records, causal(models)))


def with_class_label(records, labels):
    rows = [{**record, "label": label} for record, label in zip(records, labels, strict=True)]
    return datasets.Dataset.from_list(rows).cast_column("label", datasets.ClassLabel(names=["neg", "pos"]))


def test_a_language_model_learns_from_texts_without_a_class(models):
    records = with_class_label(without(plain_texts(), "labels"), [-1] * 8)
    assert len(load_data(one_step(records, causal(models))).y) == 8


def test_a_leftover_class_label_counts_only_if_the_labels_are_its_copy(models):
    def read(labels):
        records = [{**each, "labels": label} for each, label in zip(pairs(), labels, strict=True)]
        dataset = load_data(one_step(with_class_label(records, [-1, 1, *[0, 1] * 3]), str(models / "masked")))
        return dataset.classes, len(dataset.y)

    assert read([-1, 1, *[0, 1] * 3]) == (("neg", "pos"), 7)
    assert read([1, 0] * 4) == (("0", "1"), 8)


def test_records_of_a_generator_are_read_by_name(models):
    dataset = load_data(one_step(pairs(), str(models / "masked"), data={"train": (each for each in padded(pairs()))}))
    assert torch.equal(dataset.x, load_data(one_step(pairs(), str(models / "masked"))).x)


def test_the_ignored_label_of_a_text_is_no_class(models):
    dataset = load_data(one_step(pairs(lambda row: row % 2 if row else -100), str(models / "masked")))
    assert (dataset.classes, len(dataset.y)) == (("0", "1"), 7)


def test_a_masked_language_model_is_recognised_beyond_its_first_record(models, monkeypatch):
    monkeypatch.setattr(type(word_tokenizer()), "mask_token_id", 3, raising=False)
    records = [{"input_ids": [2, 3 if row else 9, END], "labels": [-100, 9, -100]} for row in range(8)]
    assert "perplexity" in one_step(records, str(models / "masked")).model.metrics


def test_pairs_are_never_shifted(models):
    x = torch.randint(9, 20, (8, 6))
    dataset = load_data(
        one_step(
            TensorDataset(x, x), {"name": causal(models), "loss": "token_cross_entropy"}, data={"partition": "iid"}
        )
    )
    assert torch.equal(dataset.x, x)
    assert torch.equal(dataset.y, x)


def test_a_custom_module_gets_its_columns_as_before_even_from_the_cache(models):
    records = padded(without(pairs(), "token_type_ids"))
    with reusing_data():
        for model, shape in ((torch.nn.Flatten, 3), (lambda: classifier(models), 2), (lambda: torch.nn.Flatten(), 3)):
            assert load_dataset(one_step(records, model)).dataset.x.dim() == shape


def test_owners_and_records_without_a_scored_token(models):
    records = [{**each, "client": "ab"[row % 2], "idx": row} for row, each in enumerate(plain_texts())]
    records[0]["labels"] = [-100] * len(records[0]["labels"])
    federation = Federation(one_step(records, causal(models), data={"clients": 2}))
    assert (federation.owners, federation.counts.tolist()) == (("a", "b"), [3, 4])
    assert not missing(" ".join(federation.dataset.remarks), "unused columns: 'idx'", "2 of 16 records")


def test_lists_of_records_without_labels_are_clients(models):
    records = without(plain_texts(), "labels")
    experiment = one_step(records, causal(models), data={"train": [records[:3], records[3:]], "clients": 2})
    assert Federation(experiment).counts.tolist() == [3, 5]


REFUSED = {
    "a column that the model takes": (
        "gpt",
        [{**each, "position_ids": each["attention_mask"]} for each in plain_texts()],
        ("'position_ids'", "training.compute_loss"),
    ),
    "no labels for an encoder": ("masked", without(tagged(8), "labels"), ("without labels", "training.compute_loss")),
    "spans for an encoder": (
        "masked",
        [{**each, "start_positions": 1} for each in without(tagged(8), "labels")],
        ("'start_positions'", "training.compute_loss"),
    ),
    "copies for an encoder": ("masked", plain_texts(), ("encoder", "copy")),
    "tags of words": (
        "masked",
        [{**each, "labels": each["labels"][1:-1]} for each in tagged(8)],
        ("record 0", "'labels'", "each token"),
    ),
    "too many tokens": ("gpt", [{"input_ids": [9] * 70}] * 2, ("64", "truncation=True")),
}


@pytest.mark.parametrize("case", REFUSED)
def test_records_that_cannot_train_the_model_are_refused(case, models):
    name, records, facts = REFUSED[case]
    with pytest.raises(SettingError) as refusal:
        Federation(one_step(records, str(models / name)))
    assert not missing(str(refusal.value), *facts)


def test_a_classifier_predicts_texts_and_records_of_any_length(models, tmp_path):
    result = run(one_step(pairs(), str(models / "sentiment")), tmp_path / "run")
    new = [(" ".join(texts(3, seed=2)), "w1"), ("w2", "w3 w4")]
    batch = word_tokenizer(pairs=True)(new, padding=True, return_tensors="pt")
    expected = result.model()(**batch).logits.softmax(-1).detach()
    for source in (result, export(result, tmp_path / "export")):
        for samples in (new, batch):
            torch.testing.assert_close(torch.tensor(predict(source, samples).probabilities), expected)


def test_a_backdoor_adds_its_words_to_records(models):
    attack = {"clients": 1, "attack": {"name": "backdoor", "words": "w11", "target": 1}}
    experiment = one_step(pairs(), str(models / "sentiment"), data={"clients": 2, "partition": "iid"})
    federation = Federation(experiment.replace(byzantine=attack))
    x, _ = federation.attack.triggered(federation.dataset.test_x, federation.dataset.test_y)
    assert (x[:, 0] == word_tokenizer().convert_tokens_to_ids("w11")).any(1).all()


@pytest.mark.release
def test_a_resume_and_a_rerun_keep_the_mean_over_tokens(models, tmp_path):
    experiment = one_step(plain_texts(), str(models / "gpt"), federation={"rounds": 2})
    whole = run(experiment, tmp_path / "whole")
    run(experiment.replace(federation={"rounds": 1}), tmp_path / "begun")
    assert resume(tmp_path / "begun", rounds=2).sha256 == whole.sha256
    assert run(tmp_path / "whole" / "experiment.toml", tmp_path / "again").sha256 == whole.sha256
    assert run(experiment.replace(model={"loss": "token_cross_entropy"}), tmp_path / "other").sha256 != whole.sha256
