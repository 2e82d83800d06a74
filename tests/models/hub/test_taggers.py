"""An encoder gets a head for tags, which predictions and exports know."""

import numpy as np
import pytest
import torch
from language_models import save_language_models, word_tokenizer
from token_records import assert_step_of_transformers, collated, one_step, padded, tagged, texts
from torch.utils.data import TensorDataset

from fedgen import SettingError, export, predict, run
from fedgen.federation import Federation
from fedgen.server.run.loop_choice import check_federation

pytest.importorskip("peft", reason='pip install ".[hub]" runs this test')

import datasets
import peft
import transformers as hf

pytestmark = pytest.mark.needs("hub")

TAGS = ("O", "B", "I")
MASK = 3


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = save_language_models(tmp_path_factory.mktemp("models"))
    tokenizer = word_tokenizer(pairs=True)
    tokenizer.mask_token = "<unk>"
    tagger = hf.AutoModelForTokenClassification.from_pretrained(folder / "masked", id2label=dict(enumerate(TAGS)))
    tagger.save_pretrained(folder / "tagger")
    for name in ("masked", "tagger"):
        tokenizer.save_pretrained(folder / name)
    return folder


def with_names(records, names, column="labels"):
    """Declare the names in the labels, or in a column with the tags of the words alone."""
    rows = [{column: each["labels"][1:-1], **each} for each in records]
    return datasets.Dataset.from_list(rows).cast_column(column, datasets.List(datasets.ClassLabel(names=[*names])))


def saved_tagger(models):
    return hf.AutoModelForTokenClassification.from_pretrained(models / "tagger")


@pytest.mark.parametrize("side", ["left", "right"])
def test_a_saved_tagger_takes_the_step_of_transformers(side, models, tmp_path):
    records = tagged(8)
    result = run(one_step(padded(records, side, label=0), str(models / "tagger")), tmp_path / "run")
    assert_step_of_transformers(result, saved_tagger(models), collated(records))
    assert result.classes == TAGS
    assert {"accuracy", "f1"} <= result.metrics.keys()


@pytest.mark.release
def test_a_tagger_of_peft_does_not_attend_to_padding(models, tmp_path):
    model = peft.get_peft_model(saved_tagger(models), peft.LoraConfig(task_type="TOKEN_CLS"))
    result = run(one_step(tagged(8), model), tmp_path / "run")
    assert result.metrics["loss"] == pytest.approx(result.model()(**collated(tagged(8))).loss.item(), abs=1e-5)


@pytest.mark.parametrize(
    ("names", "keeps_head"), [(TAGS, True), (TAGS[::-1], True), (("x", "y", "z"), True), (("w", "x", "y", "z"), False)]
)
def test_a_saved_head_stays_by_the_rule_for_classifiers(names, keeps_head, models):
    module = Federation(one_step(with_names(tagged(8), names), str(models / "tagger"))).learner.model.module.eval()
    batch = collated(tagged(8))
    assert tuple(module.config.id2label.values()) == names
    assert bool(module.new) != keeps_head
    if keeps_head:
        order = [TAGS.index(name) if name in TAGS else place for place, name in enumerate(names)]
        torch.testing.assert_close(module(**batch).logits, saved_tagger(models)(**batch).logits[..., order])


def test_a_tagger_object_needs_an_output_for_every_tag(models):
    records = [{**each, "labels": [7] * len(each["labels"])} for each in tagged(8)]
    with pytest.raises(SettingError, match="num_labels=8"):
        Federation(one_step(records, saved_tagger(models)))


def test_a_private_run_does_not_reveal_a_tag_by_the_size_of_its_head(models):
    train = tagged(8)
    train[0]["labels"][1] = 3
    experiment = one_step(train, str(models / "masked"), data={"test": tagged(8, seed=1)})
    private = experiment.replace(privacy={"epsilon": 8.0, "unit": "sample"})
    with pytest.raises(SettingError, match="the tag 3"):
        check_federation(private, begins=True)
    check_federation(private.replace(data={"test": train}), begins=True)


def test_pairs_get_a_head_for_their_tags_but_not_for_the_ignored_one(models):
    batch = collated(tagged(8))
    samples = TensorDataset(batch["input_ids"], batch["labels"].masked_fill(batch["labels"] < 0, 255))
    model = {"name": str(models / "masked"), "loss": torch.nn.CrossEntropyLoss(ignore_index=255)}
    federation = Federation(one_step(samples, model, data={"partition": "iid"}))
    assert federation.learner.model.module(batch["input_ids"]).shape[-1] == 3


@pytest.mark.parametrize("as_object", [False, True])
def test_masked_inputs_train_a_masked_language_model(as_object, models, tmp_path):
    records = tagged(8)
    for record in records:
        tokens = record["input_ids"]
        record["labels"] = [-100, tokens[1], *[-100] * (len(tokens) - 2)]
        tokens[1] = MASK
    model = hf.AutoModelForMaskedLM.from_pretrained(models / "masked")
    result = run(one_step(records, model if as_object else str(models / "masked")), tmp_path / "run")
    assert_step_of_transformers(result, model, collated(records))
    assert "perplexity" in result.metrics


@pytest.mark.release
def test_weights_with_the_head_of_a_language_model_keep_it_with_a_warning(models, tmp_path):
    ids, labels = (collated(tagged(8))[key] for key in ("input_ids", "labels"))
    model = {"name": str(models / "masked"), "loss": "token_cross_entropy"}
    pairs = one_step(TensorDataset(ids, labels), model, data={"partition": "iid"})
    earlier = run(pairs.replace(model={"keep_head": "saved"}), tmp_path / "earlier")  # as 0.10 trained it
    result = run(pairs.replace(model={"weights": str(earlier.folder)}), tmp_path / "run")
    assert result.initial_metrics["loss"] == pytest.approx(earlier.metrics["loss"])
    expected = torch.nn.functional.cross_entropy(result.model()(ids).mT, labels)  # it reads the tokens that follow
    assert result.metrics["loss"] == pytest.approx(expected.item(), abs=1e-5)
    assert any("head of a language model" in str(warning) for warning in result.warnings)


@pytest.fixture(scope="module")
def trained(models, tmp_path_factory):
    """An encoder by name with LoRA. Only the tags of the words have names."""
    model = {"name": str(models / "masked"), "trained": "lora"}
    return run(one_step(with_names(tagged(8), TAGS, "ner_tags"), model), tmp_path_factory.mktemp("tagger") / "run")


@pytest.fixture(scope="module")
def merged(trained):
    return export(trained, trained.folder.parent / "merged")


@pytest.mark.release
def test_the_exports_load_with_the_auto_classes(trained, merged, tmp_path):
    batch = collated(tagged(4, seed=1))
    expected = trained.model()(**batch).logits
    model = hf.AutoModelForTokenClassification.from_pretrained(merged)
    assert tuple(model.config.id2label.values()) == TAGS
    torch.testing.assert_close(model(**batch).logits, expected, atol=1e-4, rtol=1e-4)
    adapter = export(trained, tmp_path / "adapter", adapter=True)
    adapted = peft.AutoPeftModelForTokenClassification.from_pretrained(str(adapter), num_labels=3)
    torch.testing.assert_close(adapted(**batch).logits, expected, atol=1e-4, rtol=1e-4)


def test_predict_gives_a_tag_for_each_token(trained, merged, tmp_path):
    new = [" ".join(texts(4, seed=2)), "w3"]  # the first is longer than any text of the run
    batch = word_tokenizer(pairs=True)(new, padding=True, return_tensors="pt")
    likeliest = trained.model()(**batch).logits.argmax(-1)
    expected = np.where(batch["attention_mask"].numpy(), np.array(TAGS)[likeliest], "").tolist()
    records = [{"input_ids": ids} for ids in word_tokenizer(pairs=True)(new)["input_ids"]]
    for source in (trained, merged):
        for samples in (new, records, batch, batch["input_ids"], batch["input_ids"].numpy()):
            assert predict(source, samples).labels.tolist() == expected
    table = trained.predict("w3").table()
    assert (table["tokens"], table["prediction"]) == (["<turn> w3 <end>"], [" ".join(expected[1][:3])])

    (tmp_path / "new.txt").write_text("\n".join([new[1]] * 300 + [new[0]]))  # two blocks of different widths
    assert trained.predict(tmp_path / "new.txt").labels[[-1, 0]].tolist() == expected
