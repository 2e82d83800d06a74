"""Groups of texts of similar length give the loss and the gradient of the whole batch, with less padding."""

import random
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations, pairwise

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from language_models import CHAT, TEXTS, VOCABULARY, WORDS, finetuning, save_language_models, write_jsonl
from torch import nn
from torch.nn import functional

from fedgen import run
from fedgen.federation import Federation
from fedgen.federation.trials import probing
from fedgen.models import chunked_evaluation
from fedgen.models.base import length_groups
from fedgen.models.base.length_groups import RowEnds, group_rows
from fedgen.models.hub.task_modules import LanguageModel, Outputs
from fedgen.models.inspection.padding_trial import ignores_padding
from fedgen.training.engines import workspace

LENGTHS = [50, 2, 3, 48, 2, 4, 3, 2, 3, 4, 2, 3]
LONG_TEXTS = TEXTS | {"train": "long.csv", "test": "long.csv", "length": 60}
LONG_CHATS = CHAT | {"train": "long.jsonl", "test": "long.jsonl"}


@settings(max_examples=100)
@given(st.lists(st.integers(1, 60), min_size=1, max_size=7), st.integers(0, 80))
def test_groups_have_the_least_cost(lengths, pass_tokens):
    def cost(groups):
        return sum(pass_tokens + len(group) * max(group) for group in groups)

    groups = group_rows(torch.tensor(lengths), lambda rows, width: pass_tokens + rows * width)
    ordered = sorted(lengths)
    all_cuts = (cuts for count in range(len(lengths)) for cuts in combinations(range(1, len(lengths)), count))
    least = min(cost([ordered[a:b] for a, b in pairwise([0, *cuts, len(lengths)])]) for cuts in all_cuts)
    assert sorted(torch.cat(groups).tolist()) == list(range(len(lengths)))
    assert cost([[lengths[row] for row in rows] for rows in groups]) == least


def test_rows_end_at_the_longest_and_keep_an_end_token():
    x, classes = torch.tensor([[5, 6, 0, 0, 0], [5, 0, 7, 0, 0]]), torch.tensor([0, 1])
    assert RowEnds(0).cut(x, classes)[0].tolist() == [[5, 6, 0], [5, 0, 7]]
    assert RowEnds(0, ends_texts=True).cut(x, classes)[0].shape == (2, 4)
    targets = torch.tensor([[-100] * 5, [-100, 1, 2, 3, -100]])
    assert [each.shape for each in RowEnds(0).cut(x, targets)] == [(2, 4), (2, 4)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder, lot = save_language_models(tmp_path_factory.mktemp("models")), random.Random(0)
    texts = [" ".join(lot.choices(WORDS, k=length)) for length in LENGTHS]
    rows = [f"{text},{lot.choice(WORDS)},{'xy'[number % 3 == 0]}" for number, text in enumerate(texts)]
    (folder / "long.csv").write_text("\n".join(["text,second,category", *rows]))
    answers = [" ".join(lot.choices(WORDS, k=lot.randint(1, 4))) for _ in texts]
    write_jsonl(folder / "long.jsonl", [{"prompt": a, "completion": b} for a, b in zip(texts, answers, strict=True)])
    return folder


def experiment_of(folder, name, data, training=None, **model):
    return finetuning(folder, name, data, **model).replace(training={"batch_size": len(LENGTHS)} | (training or {}))


@contextmanager
def passes():
    """List the shapes of the tokens that models read."""
    shapes = []

    def record(layer, inputs):
        if isinstance(layer, nn.Embedding) and layer.num_embeddings == len(VOCABULARY):
            shapes.append(tuple(inputs[0].shape))

    with nn.modules.module.register_module_forward_pre_hook(record):
        yield shapes


def whole_block(federation):
    return federation.block(torch.tensor([0]), federation.learner.model.initial(federation.streams, 0), {}, 0)


CASES = {
    "classifier": ("masked", LONG_TEXTS, {}),
    "pairs with class weights": ("masked", LONG_TEXTS | {"text_pair": "second"}, {"class_weights": "balanced"}),
    "prompt": ("masked", LONG_TEXTS, {"prompt": "{text} w1 {gap}", "words": ["w2", "w3"]}),
    "causal classifier": ("gpt", LONG_TEXTS, {}),
    "causal": ("llama", LONG_CHATS, {}),
    "encoder and decoder": ("t5", LONG_CHATS, {}),
}


@pytest.mark.needs("hub")
@pytest.mark.parametrize("micro_batch_size", [None, 4])
@pytest.mark.parametrize("case", CASES)
def test_gradient_and_metrics_are_those_of_the_whole_batch(case, micro_batch_size, folder, monkeypatch):
    monkeypatch.setattr(workspace, "LARGE_EMBEDDING", 1)
    name, data, options = CASES[case]
    training = {"engine": "sequential", "micro_batch_size": micro_batch_size}
    federation = Federation(experiment_of(folder, name, data, training, **options))
    model, trainer, block = federation.learner.model, federation.learner.trainer, whole_block(federation)
    plain = model.replace(ignores_padding=False)
    arguments = "", block.start, block.samples, torch.zeros(1, dtype=torch.int64)
    with passes() as whole:
        expected = replace(trainer, model=plain, micro_batch_size=None).gradients(*arguments)
    with passes() as grouped:
        found = trainer.gradients(*arguments)
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-5)
    assert sum(rows * width for rows, width in grouped) < sum(rows * width for rows, width in whole) / 2
    assert max(rows for rows, _ in grouped) <= (micro_batch_size or 10)
    assert not any(getattr(layer, "sparse", False) for layer in model.scratch.modules())

    samples = block.start[0], federation.dataset.x, federation.dataset.y
    torch.testing.assert_close(model.evaluate(*samples), plain.evaluate(*samples), rtol=1e-4, atol=1e-5)


@pytest.mark.needs("hub")
def test_both_passes_of_spsa_use_the_same_groups(folder, monkeypatch):
    training = {"method": "spsa", "steps": None, "keep_optimizer": None, "optimizer": {"name": "sgd", "lr": 1e-4}}
    experiment = experiment_of(folder, "llama", LONG_CHATS, training)
    federation = Federation(experiment)
    method = federation.method
    with passes() as shapes:
        grouped = method.client_update(method.broadcast(method.initial_state(0), 0), whole_block(federation))
    assert [rows for rows, _ in shapes] == [10, 2, 10, 2]
    assert shapes[:2] == shapes[2:]
    monkeypatch.setattr(length_groups, "PASS_TOKENS", 10_000)
    whole = method.client_update(method.broadcast(method.initial_state(0), 0), whole_block(federation))
    torch.testing.assert_close(grouped.metrics, whole.metrics)


@pytest.mark.ci
@pytest.mark.needs("hub")
def test_the_hash_does_not_depend_on_the_workers(folder, tmp_path):
    experiment = experiment_of(folder, "masked", LONG_TEXTS, {"block": 1}).replace(data={"clients": 2})
    on_workers = experiment.replace(runtime={"backend": "processes", "workers": 2})
    assert run(on_workers, tmp_path / "workers").sha256 == run(experiment, tmp_path / "serial").sha256


def centred_loss(outputs, targets):
    return functional.cross_entropy(outputs - outputs.mean(0), targets, reduction="none")


@pytest.mark.needs("hub")
def test_a_custom_loss_and_a_further_term_get_whole_batches(folder):
    federation = Federation(experiment_of(folder, "masked", LONG_TEXTS, loss=centred_loss))
    assert not federation.learner.model.ignores_padding
    federation = Federation(experiment_of(folder, "masked", LONG_TEXTS, {"engine": "sequential"}))
    with passes() as shapes:
        federation.learner.trainer.train(whole_block(federation), extra_loss=lambda features, *_: features.std(1))
    assert shapes[-1][0] == len(LENGTHS)


@pytest.mark.needs("hub")
def test_a_head_on_cached_layers_gets_whole_batches(folder):
    trained = {"name": "names", "patterns": ["*classifier*"]}
    model = Federation(experiment_of(folder, "sentiment", LONG_TEXTS, trained=trained)).learner.model
    assert model.frozen.in_training
    assert not model.ignores_padding


@pytest.mark.needs("hub")
def test_the_frozen_layers_of_an_object_for_chats_are_found_on_a_few_tokens(folder, monkeypatch):
    import peft
    import transformers

    trials, find = [], probing.find_cacheable_layers
    monkeypatch.setattr(probing, "find_cacheable_layers", lambda *given: trials.append(given) or find(*given))
    module = transformers.AutoModelForCausalLM.from_pretrained(folder / "llama")
    adapted = peft.get_peft_model(module, peft.LoraConfig(target_modules=["q_proj"]))
    data = LONG_CHATS | {"tokenizer": str(folder / "llama")}
    federation = Federation(experiment_of(folder, "llama", data).replace(model={"name": adapted}))
    ((module, x, *options),) = trials
    assert x.shape[1] == probing.TRIAL_TOKENS < federation.dataset.x.shape[1]
    on_whole_rows = find(module, federation.dataset.x[:4], *options).without_cache()
    assert federation.learner.model.frozen.uncached == on_whole_rows.uncached != ()


@pytest.mark.release
@pytest.mark.needs("hub")
def test_an_object_with_adapters_in_all_blocks_is_grouped_and_not_cached(folder):
    import peft
    import transformers

    config = transformers.AutoConfig.from_pretrained(folder / "sentiment", num_hidden_layers=8)
    module = transformers.BertForSequenceClassification(config)
    adapted = peft.get_peft_model(module, peft.LoraConfig(target_modules=["query"], task_type="SEQ_CLS"))
    data = LONG_TEXTS | {"tokenizer": str(folder / "sentiment")}
    model = Federation(experiment_of(folder, "sentiment", data).replace(model={"name": adapted})).learner.model
    assert model.ignores_padding
    assert not model.frozen.calls
    assert model.frozen.uncached, "its frozen layers still have no dropout"


def classifier(kind, **options):
    import transformers

    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.AutoConfig.for_model(kind, vocab_size=30, pad_token_id=0, **sizes | options)
    return Outputs(transformers.AutoModelForSequenceClassification.from_config(config), "", padding=0)


TOKENS = torch.tensor([[3, 4, 5, 6, 7, 2], [3, 8, 2, 0, 0, 0]])
ARCHITECTURES = {
    "bert": ({}, True),
    "roberta": ({}, True),
    "llama": ({}, True),
    "fnet": ({}, False),
    "convbert": ({"embedding_size": 16}, False),
    "mobilebert": ({}, False),
    "mixtral": ({"num_key_value_heads": 2}, False),
}


@pytest.mark.needs("hub")
@pytest.mark.parametrize("kind", ARCHITECTURES)
def test_only_models_that_ignore_padding_are_grouped(kind):
    options, expected = ARCHITECTURES[kind]
    assert ignores_padding(classifier(kind, **options), TOKENS) == expected


READING_THE_WIDTH = {
    "xlm": {"emb_dim": 16, "n_layers": 1, "n_heads": 2, "pad_index": 0, "summary_type": "mean"},
    "flaubert": {"emb_dim": 16, "n_layers": 1, "n_heads": 2, "pad_index": 0, "summary_type": "last"},
    "funnel": {"block_sizes": [2, 2], "d_model": 16, "n_head": 2, "d_head": 8, "d_inner": 16},
}


@pytest.mark.needs("hub")
@pytest.mark.parametrize("kind", READING_THE_WIDTH)
def test_a_model_that_masks_padding_but_pools_over_it_keeps_whole_batches(kind):
    import transformers

    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, vocab_size=30, **READING_THE_WIDTH[kind])
    module = Outputs(transformers.AutoModelForSequenceClassification.from_config(config), "", padding=0).eval()
    assert not torch.allclose(module(TOKENS)[1:], module(TOKENS[1:]), atol=1e-5)
    assert not ignores_padding(module, TOKENS)


@pytest.mark.needs("hub")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounding_does_not_count_as_reading_padding(dtype):
    assert ignores_padding(classifier("bert", num_hidden_layers=4).to(dtype), TOKENS)


class Centred(nn.Linear):
    def forward(self, x):
        return super().forward(x - x.mean(0))


@pytest.mark.needs("hub")
@pytest.mark.parametrize("head", [Centred(16, 2), nn.Sequential(nn.BatchNorm1d(16), nn.Linear(16, 2))])
def test_a_head_that_may_mix_samples_keeps_whole_batches(head):
    module = classifier("bert")
    module.model.classifier = head
    assert not ignores_padding(module, TOKENS)
    assert not ignores_padding(nn.Sequential(nn.Embedding(30, 4)), TOKENS)


@pytest.mark.needs("hub")
def test_predictions_keep_their_order(folder, tmp_path):
    result = run(experiment_of(folder, "masked", LONG_TEXTS).replace(federation={"rounds": 1}), tmp_path / "run")
    texts = [line.partition(",")[0] for line in (folder / "long.csv").read_text().splitlines()[1:]]
    with passes() as shapes:
        together = result.predict(texts).probabilities
    assert [rows for rows, _ in shapes[-2:]] == [10, 2]
    for row in 0, 1, 3:
        assert together[row] == pytest.approx(result.predict([texts[row]]).probabilities[0], abs=1e-5)
    with passes() as shapes:
        result.predict(texts[:2])
    assert len(shapes) == 1, "the trial would cost more than it saves"


@pytest.mark.needs("hub")
def test_the_logits_of_an_evaluation_follow_the_vocabulary(folder, monkeypatch):
    federation = Federation(experiment_of(folder, "llama", LONG_CHATS))
    model, dataset = federation.learner.model, federation.dataset
    assert isinstance(model.module, LanguageModel)
    widest = max(len(weight) for weight in model.module.parameters() if weight.dim() == 2)
    monkeypatch.setattr(chunked_evaluation, "LOGITS", 64 * widest)
    for each in model, model.replace(ignores_padding=False):
        with passes() as shapes:
            each.evaluate(whole_block(federation).start[0], dataset.x, dataset.y)
        assert max(rows * width for rows, width in shapes) <= 64


@pytest.mark.needs("hub")
def test_a_large_embedding_alone_does_not_shrink_the_parts_of_an_evaluation():
    import transformers

    config = transformers.BertConfig(vocab_size=250_000, hidden_size=2, num_hidden_layers=1, num_attention_heads=1)
    tagger = Outputs(transformers.BertForTokenClassification(config), "", padding=0)
    masked = Outputs(transformers.BertForMaskedLM(config), "", padding=0)
    tokens_at_once, most = chunked_evaluation.tokens_at_once, chunked_evaluation.TOKENS
    assert tokens_at_once(tagger, TOKENS) == most
    assert tokens_at_once(nn.Embedding(250_000, 2), torch.zeros(2, 3)) == most, "several labels or numbers"
    assert tokens_at_once(masked, TOKENS) == chunked_evaluation.LOGITS // 250_000


WIDTHS = {}


def note_width(where, x, y):
    assert x.is_contiguous()
    assert y.dim() == 1 or y.shape == x.shape
    WIDTHS.setdefault(where, set()).add(x.shape[-1])


def compute_loss(model, batch):
    note_width("training", *batch)
    return model(input_ids=batch[0], attention_mask=batch[0] != 0).logits.square().mean()


def fit(model, loader, context):
    note_width("dataset", *(each[None] for each in loader.dataset[0]))
    for batch in loader:
        compute_loss(model, batch)


def evaluate(model, loader, context):
    for batch in loader:
        note_width("evaluate", *batch)
    return {"one": 1.0}


@pytest.mark.release(unless=["masked-data0-fit", "llama-data1-fit"])
@pytest.mark.needs("hub")
@pytest.mark.parametrize("function", [compute_loss, fit])
@pytest.mark.parametrize(("name", "data"), [("masked", LONG_TEXTS), ("llama", LONG_CHATS)])
def test_custom_training_gets_batches_that_end_at_their_longest_row(function, name, data, folder, tmp_path):
    training = {function.__name__: f"{__name__}:{function.__name__}", "evaluate": f"{__name__}:evaluate"}
    training |= {"batch_size": 1, "steps": len(LENGTHS), "keep_optimizer": None}
    experiment = experiment_of(folder, name, data, training).replace(federation={"rounds": 1})
    x = Federation(experiment).dataset.x
    WIDTHS.clear()
    run(experiment, tmp_path / "run")
    assert WIDTHS["training"] - {1} == set((x != 0).sum(1).tolist())  # operations are counted on one token
    assert WIDTHS["evaluate"] == WIDTHS.get("dataset", {x.shape[-1]}) == {x.shape[-1]}
