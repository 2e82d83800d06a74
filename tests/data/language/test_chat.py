"""Conversations become tokens with targets for the answers; language models train on them and generate text."""

import csv
import io
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from language_models import (
    CHAT,
    CORPUS,
    TEMPLATE,
    TEXTS,
    VOCABULARY,
    conversations,
    finetuning,
    save_language_models,
    word_tokenizer,
    write_jsonl,
)
from messages import missing

import fedgen
from fedgen.contracts.dataset import Dataset
from fedgen.data.language.chat import Chat
from fedgen.data.language.chat_format import Decoding
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.progress import reporting_to
from fedgen.models.generation import generate
from fedgen.models.hub.task_modules import LanguageModel
from fedgen.privacy.dp_sgd import of_samples
from fedgen.server.cli import main

transformers = pytest.importorskip("transformers", reason='pip install ".[hub]" runs this test')

pytestmark = pytest.mark.needs("hub")

TURNS = [{"role": ("user", "assistant")[n % 2], "content": f"w{n}"} for n in range(4)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_language_models(tmp_path_factory.mktemp("chat"))


def loaded(
    folder: Path, template: str | None, records: list[dict[str, Any]], unknown: str | None = None, **parameters: Any
) -> Dataset:
    words = word_tokenizer(template)
    words.unk_token = unknown
    words.save_pretrained(folder / "tokens")
    file = write_jsonl(folder / "own.jsonl", records)
    tokenizer = {"tokenizer": "transformers", "parameters": {"folder": str(folder / "tokens")}}
    return Chat(train=file, test=file, **tokenizer, **parameters).load(folder)


def marked(dataset: Dataset) -> list[str]:
    """The words of each sample, the scored ones in capitals."""
    rows = []
    for x, y in zip(dataset.x.tolist(), dataset.y.tolist(), strict=True):
        words = [VOCABULARY[t].upper() if t >= 0 else VOCABULARY[n] for n, t in zip([*x[1:], 0], y, strict=True)]
        rows.append(" ".join([VOCABULARY[x[0]], *words]).replace(" <pad>", ""))
    return rows


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (TEMPLATE, ["user w0 <turn> assistant W1 <TURN> user w2 <turn> assistant W3 <TURN>"]),
        (None, ["User: w0 Assistant: W1 <END> User: w2 Assistant: W3 <END>"]),
        (
            TEMPLATE.replace("{{ m.content }}", "{{ m.content if loop.last or m.role == 'user' else 'w9' }}"),
            [
                "user w0 <turn> assistant W1 <TURN>",
                "user w0 <turn> assistant w9 <turn> user w2 <turn> assistant W3 <TURN>",
            ],
        ),
        (
            "{% for m in messages %}{% if m.role == 'user' %}{{ m.content }} {% else %}{% generation %}{{ m.content }}"
            "{% endgeneration %} <turn> {% endif %}{% endfor %}",
            ["w0 W1 <turn> w2 W3"],
        ),
    ],
    ids=["template", "plain", "history rewritten", "generation tags"],
)
def test_only_the_answers_are_scored(template: str | None, expected: list[str], tmp_path: Path) -> None:
    assert marked(loaded(tmp_path, template, [{"messages": TURNS}])) == expected


TAGGED = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}assistant {{ m.content }} <turn> "
    "{% endgeneration %}{% else %}{{ m.role }} {{ m.content }} <turn> {% endif %}{% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)


@pytest.mark.parametrize("template", [TEMPLATE, TAGGED], ids=["template", "generation tags"])
def test_answers_that_are_only_context_are_not_scored(template: str, tmp_path: Path) -> None:
    masks = [{"weight": 0}, {"loss_mask": 0}, {"train": False}]
    records: list[dict[str, Any]] = [{"messages": [TURNS[0], {**TURNS[1], **mask}, *TURNS[2:]]} for mask in masks]
    records.append({"prompt": TURNS[:3], "completion": TURNS[3:]})
    dataset = loaded(tmp_path, template, records)
    assert not dataset.remarks
    assert all("assistant w1 <turn>" in row and row.endswith("W3 <TURN>") for row in marked(dataset))
    assert all("W1" in row for row in marked(loaded(tmp_path, template, records, legacy=True)))


@pytest.mark.ci
def test_a_message_that_the_template_loses_is_restored_or_named(tmp_path: Path) -> None:
    records = [{"system": "w9", "prompt": "w0", "completion": "w1", "id": 1}]
    without = TEMPLATE.replace("in messages", "in messages if m.role != 'system'")
    unused, lost = loaded(tmp_path, without, records).remarks
    assert "the column 'id' (2 of 2 records)" in unused
    assert "leaves out or rewrites system messages" in lost
    assert lost.endswith("own.jsonl, line 1")
    only_in_prompts = "{% if add_generation_prompt and messages[1:] %}{{ messages[0].content }} {% endif %}" + without
    dataset = loaded(tmp_path, only_in_prompts, records)
    assert (marked(dataset), dataset.remarks) == (["w9 user w0 <turn> assistant W1 <TURN>"], (unused,))


@pytest.mark.parametrize("template", [TEMPLATE, TAGGED, TEMPLATE.replace("%}assistant ", "%}assistant w9 ")])
def test_control_tokens_in_messages_are_read_as_the_tokenizer_says(template: str, tmp_path: Path) -> None:
    pytest.importorskip("transformers", minversion="5.21")  # which has sanitize_control_tokens
    messages = [{"role": "user", "content": "w0 <x> w2"}, {"role": "assistant", "content": "w1"}]
    assert "read as control tokens" in loaded(tmp_path, template, [{"prompt": "<end>", "completion": "w1"}]).remarks[0]
    write_jsonl(tmp_path / "own.jsonl", [{"messages": messages}])
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "tokens", sanitize_control_tokens=True)
    tokenizer.add_tokens(["<x>"], special_tokens=True)
    tokenizer.save_pretrained(tmp_path / "tokens")
    own = {"tokenizer": "transformers", "parameters": {"folder": str(tmp_path / "tokens")}}
    dataset = Chat(train="own.jsonl", test="own.jsonl", **own).load(tmp_path)
    assert dataset.x[0].tolist() == tokenizer.apply_chat_template(messages).input_ids[:-1]
    assert marked(dataset)[0].endswith("<turn> assistant W1 <TURN>")


@pytest.mark.parametrize("template", [TEMPLATE, TAGGED, TEMPLATE.replace("%}assistant ", "%}assistant w9 ")])
def test_exact_match_generates_from_the_generation_prompt(template: str, tmp_path: Path) -> None:
    if template == TAGGED:  # earlier versions cannot end a mask at a blank that the tokenizer drops
        pytest.importorskip("transformers", minversion="5.24")
    dataset = loaded(tmp_path, template, [{"messages": TURNS}])
    expected = word_tokenizer(template).apply_chat_template(TURNS[:3], add_generation_prompt=True).input_ids

    def answer(prompts: Any, decoding: Decoding) -> list[list[int]]:
        assert [*prompts] == [expected]
        return [[VOCABULARY.index("w3")]]

    intake: Any = dataset.intake
    assert intake.exact_match(answer, dataset.x[-1:], dataset.y[-1:]).tolist() == [1]


@pytest.mark.ci
@pytest.mark.parametrize(
    "settings",
    [
        {"min_length": 9},
        {"repetition_penalty": 5.0},
        {"no_repeat_ngram_size": 1},
        {"stop_strings": ["n", "p"]},
        {"do_sample": True, "num_return_sequences": 2, "return_dict_in_generate": True},
        {"penalty_alpha": 0.6, "top_k": 4},
    ],
    ids=str,
)
def test_a_generation_config_applies_as_to_each_prompt_alone(settings: dict[str, Any], folder: Path) -> None:
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "llama")
    tokenizer = transformers.GPT2Tokenizer({chr(97 + token): token for token in range(len(VOCABULARY))}, [])
    model.generation_config = transformers.GenerationConfig(**settings)
    module, stop = LanguageModel(model, "").eval(), (*range(3, 9),)
    prompts = [[9 + size] * size for size in range(1, 10)]
    greedy = {"do_sample": False, "num_return_sequences": 1, "return_dict_in_generate": False, "penalty_alpha": None}
    found = generate(module, module, 16, prompts, Decoding(8, stop, tokenizer))
    for prompt, answer in zip(prompts, found, strict=True):
        ids = model.generate(torch.tensor([prompt]), max_new_tokens=8, eos_token_id=stop, tokenizer=tokenizer, **greedy)
        assert answer == [token for token in ids[0, len(prompt) :].tolist() if token not in stop]


@pytest.mark.ci
def test_a_token_without_an_embedding_is_refused_only_where_it_occurs(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder / "llama", tmp_path / "llama")
    tokenizer = word_tokenizer(TEMPLATE)
    tokenizer.add_tokens(["<image>"], special_tokens=True)
    tokenizer.save_pretrained(tmp_path / "llama")
    write_jsonl(tmp_path / "train.jsonl", [{"prompt": "w0", "completion": "w1"}])
    result = fedgen.run(finetuning(tmp_path, "llama"), tmp_path / "run")
    with pytest.raises(SettingError, match="no embedding for the token '<image>'"):
        result.predict(["w0 <image>"])
    write_jsonl(tmp_path / "train.jsonl", [{"prompt": "w0", "completion": "<image>"}])
    with pytest.raises(SettingError, match=r"21 embeddings.*token 21"):
        Federation(finetuning(tmp_path, "llama"))


@pytest.mark.ci
def test_a_stored_run_resumes_with_the_messages_that_it_read(folder: Path, tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "a.jsonl", [{"history": [["w0", "w1"]], "instruction": "w2", "output": "w3"}])
    old = finetuning(folder, "llama", {**CHAT, "train": file, "test": file, "legacy": True})
    fedgen.run(old.replace(federation={"rounds": 1}), tmp_path / "run")
    resolved = tmp_path / "run" / "resolved.toml"
    resolved.write_text(re.sub(r"(, )?legacy = true", "", resolved.read_text()))
    assert fedgen.resume(tmp_path / "run", rounds=2).sha256 == fedgen.run(old, tmp_path / "whole").sha256


def test_an_answer_is_not_mistaken_for_a_part_of_the_token_that_ends_it(tmp_path: Path) -> None:
    """The generation prompt of this template does not occur in a finished conversation, as with reasoning models."""
    template = TEMPLATE.replace("%}assistant ", "%}assistant w9 ")
    dataset = loaded(tmp_path, template, [{"prompt": "w0", "completion": "n"}])
    assert marked(dataset) == ["user w0 <turn> assistant <UNK> <TURN>"]


def test_without_an_end_of_turn_an_answer_ends_where_the_next_prompt_begins(tmp_path: Path) -> None:
    dataset = loaded(tmp_path, TEMPLATE.replace("<turn> ", ""), [{"prompt": "w0", "completion": "w1"}])
    generated = [[VOCABULARY.index(word) for word in ("w1", "user", "w2", "assistant", "w3")]]
    intake: Any = dataset.intake
    assert intake.exact_match(lambda prompts, decoding: generated, dataset.x, dataset.y).tolist() == [1]


def test_the_tokens_do_not_depend_on_the_date(tmp_path: Path) -> None:
    template = "{{ 'w7' if strftime_now('%d %b %Y') == '26 Jul 2024' else 'w8' }} " + TEMPLATE
    assert marked(loaded(tmp_path, template, [{"messages": TURNS}]))[0].startswith("w7 user")


def test_truncated_samples_are_counted(tmp_path: Path) -> None:
    sizes = {"a": (1, 1), "b": (1, 9), "c": (9, 1)}
    records = [{"prompt": "w0 " * p, "completion": "w1 " * c, "who": who} for who, (p, c) in sizes.items()]
    dataset = loaded(tmp_path, TEMPLATE, records, length=7, client="who")
    assert marked(dataset) == ["user w0 <turn> assistant W1 <TURN>", "user w0 <turn> assistant W1 W1 W1"]
    assert dataset.clients == ("a", "b")
    assert dataset.test_owner.tolist() == dataset.client.tolist()
    assert not missing(dataset.remarks[0], "own.jsonl", "2 of 3", "7 tokens", "1 are left out")
    with pytest.raises(SettingError, match=r"answer.* 4 tokens"):
        loaded(tmp_path, TEMPLATE, records, length=4)


def test_a_line_that_the_template_rejects_is_named(tmp_path: Path) -> None:
    template = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}" + TEMPLATE
    with pytest.raises(SettingError, match=r"line 2.*chat template.*\(no system role\)"):
        loaded(tmp_path, template, [{"messages": TURNS}, {"system": "w0", "messages": TURNS}])


def plain_model(folder: Path, name: str) -> tuple[Any, dict[str, torch.Tensor]]:
    """The model of transformers, and all conversations as one batch for it."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / name)
    prompts, answers = ([chat[turn]["content"] for chat in conversations()] for turn in (0, 1))
    if name in ("t5", "bart"):
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder / name)
        batch = dict(tokenizer(prompts, padding=True, return_tensors="pt"))
        labels = tokenizer([f"{answer} <end>" for answer in answers], padding=True, return_tensors="pt").input_ids
        return model, {**batch, "labels": labels.masked_fill(labels == 0, -100)}
    texts = [f"user {p} <turn> assistant {a} <turn>" for p, a in zip(prompts, answers, strict=True)]
    batch = dict(tokenizer(texts, padding=True, return_tensors="pt"))
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    for row, prompt in zip(labels, prompts, strict=True):
        row[: len(prompt.split()) + 3] = -100
    return transformers.AutoModelForCausalLM.from_pretrained(folder / name), {**batch, "labels": labels}


@pytest.mark.ci
@pytest.mark.release(unless=["llama-training2"])
@pytest.mark.parametrize(
    ("name", "training"),
    [("llama", {}), ("llama", {"micro_batch_size": 2}), ("llama", {"engine": "reference"}), ("t5", {}), ("bart", {})],
)
def test_training_has_the_losses_of_transformers(name: str, training: Any, folder: Path, tmp_path: Path) -> None:
    result = fedgen.run(finetuning(folder, name).replace(training=training), tmp_path)
    model, batch = plain_model(folder, name)
    optimizer, losses = torch.optim.Adam(model.parameters(), 0.01), []
    for _ in range(3):
        optimizer.zero_grad()
        (loss := model(**batch).loss).backward()
        optimizer.step()
        losses.append(loss.item())
    assert [*result.history["train_loss"], result.metrics["loss"]] == pytest.approx(losses, abs=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("name", ["llama", "gpt"])
def test_dp_sgd_gets_the_gradient_of_each_samples_mean_loss(name: str, folder: Path, tmp_path: Path) -> None:
    private = finetuning(folder, name, trained="lora").replace(privacy={"epsilon": 8.0, "unit": "sample"})
    assert fedgen.run(private, tmp_path).state == "completed"
    federation = Federation(private)
    model, x, y = federation.learner.model, federation.dataset.x, federation.dataset.y
    row = model.row_of(model.module).requires_grad_()
    found, _ = of_samples(model, model.objectives[0])(row.detach()[None], x[None], y[None], torch.empty(1, len(x), 0))
    for gradient, logits, targets in zip(found[0], model.forward(model.layout.view(row), x), y, strict=True):
        (expected,) = torch.autograd.grad(torch.nn.functional.cross_entropy(logits, targets), row, retain_graph=True)
        torch.testing.assert_close(gradient, expected, atol=1e-4, rtol=1e-3)


@pytest.mark.release
def test_spsa_measures_the_loss_per_token(folder: Path, tmp_path: Path) -> None:
    spsa = {"method": {"name": "spsa", "eps": 1e-5}, "steps": None, "keep_optimizer": None, "optimizer": "sgd"}
    result = fedgen.run(finetuning(folder, "llama").replace(training=spsa), tmp_path)
    model, batch = plain_model(folder, "llama")
    assert result.history["train_loss"][0] == pytest.approx(model(**batch).loss.item(), abs=1e-4)


@pytest.mark.ci
@pytest.mark.release(unless=["gpt"])
@pytest.mark.parametrize("name", ["llama", "gpt", "t5"])
def test_generation_is_that_of_transformers_and_exact_match_compares_it(
    name: str, folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Training stops while only some of the answers are memorised."""
    steps = {"llama": 16, "gpt": 11, "t5": 34}[name]
    experiment = finetuning(folder, name, metrics=["exact_match"]).replace(training={"steps": steps})
    result = fedgen.run(experiment.replace(federation={"rounds": 1}), tmp_path / "run")
    predictions = result.predict(folder / "train.jsonl")
    right = [text == chat[1]["content"] for text, chat in zip(predictions.texts, conversations(), strict=True)]
    assert 0 < sum(right) < 6
    assert result.metrics["exact_match"] == pytest.approx(sum(right) / 6)

    assert main(["export", str(result.folder), "--out", str(tmp_path / "model")]) == 0
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    loader = transformers.AutoModelForSeq2SeqLM if name == "t5" else transformers.AutoModelForCausalLM
    model = loader.from_pretrained(tmp_path / "model")
    for text, (prompt, _) in zip(predictions.texts, conversations(), strict=True):
        if name == "t5":
            ids = tokenizer(prompt["content"]).input_ids
        else:
            ids = tokenizer.apply_chat_template([prompt], add_generation_prompt=True).input_ids
        new = model.generate(torch.tensor([ids]), max_new_tokens=12)[0, 1 if name == "t5" else len(ids) :]
        assert tokenizer.decode(new, skip_special_tokens=True).removesuffix("<turn>").strip() == text

    capsys.readouterr()
    first = conversations()[0][0]["content"]
    assert main(["predict", str(tmp_path / "model"), first, "--max-new-tokens", "1"]) == 0
    (row,) = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert row == {"row": "1", "prompt": first, "prediction": predictions.texts[0].partition(" ")[0]}


def test_exact_match_compares_the_last_match_of_a_pattern(tmp_path: Path) -> None:
    records = [{"prompt": "w0", "completion": answer} for answer in ("w1 w9 w2", "w9 w2 w9 w3", "w1")]
    dataset = loaded(tmp_path, TEMPLATE, records, answer_pattern=r"w9 (\w+)")
    generated = [[VOCABULARY.index(word) for word in text.split()] for text in ("w5 w9 w2 w7", "w9 w2", "w1")]
    intake: Any = dataset.intake
    assert intake.exact_match(lambda prompts, decoding: generated, dataset.x, dataset.y).tolist() == [1, 0, 0]


def test_an_answer_that_the_tokenizer_cannot_write_is_never_matched(tmp_path: Path) -> None:
    records = [{"prompt": "w0", "completion": answer} for answer in ("unknown", "w1 unknown", "unknown w9 w2")]
    generated = [[VOCABULARY.index(word) for word in text.split()] for text in ("<unk>", "w1", "w9 w2")]
    for pattern, expected in ((None, [0, 0, 0]), ("w9 (.+)", [0, 0, 1])):
        dataset = loaded(tmp_path, TEMPLATE, records, unknown="<unk>", answer_pattern=pattern)
        intake: Any = dataset.intake
        assert intake.exact_match(lambda prompts, decoding: generated, dataset.x, dataset.y).tolist() == expected


@pytest.mark.ci
def test_an_answer_does_not_depend_on_the_other_prompts() -> None:
    """RWKV ignores the attention mask, and would read the padding."""
    torch.manual_seed(0)
    config = transformers.RwkvConfig(vocab_size=len(VOCABULARY), hidden_size=16, num_hidden_layers=2)
    module = LanguageModel(transformers.RwkvForCausalLM(config), "").eval()
    prompts, decoding = [[9 + size] * size for size in range(1, 10)], Decoding(12, ())
    alone = [generate(module, module, 16, [prompt], decoding)[0] for prompt in prompts]
    assert generate(module, module, 16, prompts, decoding) == alone


@pytest.mark.ci
def test_prompts_come_in_many_forms_and_bad_ones_are_named(folder: Path, tmp_path: Path) -> None:
    result = fedgen.run(finetuning(folder, "llama"), tmp_path / "run")
    (tmp_path / "prompts.txt").write_text("w1 w2\n\nw3\n")
    expected = result.predict(["w1 w2", "w3"]).texts
    as_messages = [[{"role": "user", "content": text}] for text in ("w1 w2", "w3")]
    for data in (tmp_path / "prompts.txt", {"prompt": ["w1 w2", "w3"]}, as_messages):
        assert result.predict(data).texts == expected
    with pytest.raises(SettingError, match="prompt 2: a prompt of 103 tokens is too long"):
        result.predict(["w3", "w1 " * 100])
    with pytest.raises(SettingError, match="the columns have different lengths"):
        result.predict({"prompt": ["w1", "w2"], "system": ["w3"]})
    assert result.predict(["", "w1 " * 100, "w3"], skip=True).texts == ("", "", expected[1])


@pytest.mark.release
def test_other_language_models_generate_too(folder: Path, tmp_path: Path) -> None:
    """A model trained on a corpus continues its prompt, and fedgen's own GPT learns from conversations."""
    continuing = fedgen.run(finetuning(folder, "gpt", CORPUS), tmp_path / "corpus")
    assert len(fedgen.predict(continuing, "w1 w2", max_new_tokens=3).texts[0].split()) == 3
    own = finetuning(folder, "gpt", {**CHAT, "tokenizer": str(folder / "llama")}).replace(
        model={"name": "gpt", "width": 16, "layers": 1, "metrics": ["exact_match"]},
        training={"steps": 60, "optimizer": {"name": "adam", "lr": 0.02}},
    )
    result = fedgen.run(own, tmp_path / "own")
    assert result.metrics["exact_match"] == 1
    assert result.predict(conversations()[0][0]["content"]).texts == (conversations()[0][1]["content"],)


@pytest.mark.ci
def test_startup_reports_progress_and_computes_few_tokens(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lengths: list[int] = []
    forward = transformers.LlamaModel.forward

    def counted(model: Any, input_ids: torch.Tensor, **others: Any) -> Any:
        lengths.append(input_ids.shape[1])
        return forward(model, input_ids=input_ids, **others)

    monkeypatch.setattr(transformers.LlamaModel, "forward", counted)
    lines: list[str] = []
    with reporting_to(lines.append):
        Federation(finetuning(folder, "llama", trained="lora"))
    assert 0 < sum(lengths) < 10
    assert {"tokenising", "loading", "checking"} == {line.split()[0] for line in lines}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("masked", CORPUS, "is a masked language model"),
        ("masked", CHAT, "is a masked language model"),
        ("bart", CORPUS, "is an encoder-decoder model"),
        ("t5", CORPUS, "an encoder-decoder model needs the data set chat"),
    ],
)
def test_a_model_that_does_not_fit_its_task_is_refused(
    name: str, data: Any, message: str, folder: Path, tmp_path: Path
) -> None:
    with pytest.raises(SettingError, match=message):
        fedgen.run(finetuning(folder, name, data), tmp_path)


@pytest.mark.ci
def test_a_bidirectional_model_is_refused_without_a_trial(folder: Path, tmp_path: Path) -> None:
    """Weights in bfloat16 are too coarse to compare outputs."""
    config = transformers.XLNetConfig(vocab_size=len(VOCABULARY), d_model=16, n_layer=1, n_head=2, d_inner=8)
    transformers.XLNetLMHeadModel(config).save_pretrained(tmp_path / "xlnet")
    word_tokenizer().save_pretrained(tmp_path / "xlnet")
    with pytest.raises(SettingError, match="is not causal"):
        fedgen.run(
            finetuning(folder, str(tmp_path / "xlnet"), trained="lora", frozen_dtype="bfloat16"), tmp_path / "run"
        )


@pytest.mark.ci
def test_sentence_pairs_are_joined_as_the_tokenizer_joins_them(folder: Path, tmp_path: Path) -> None:
    result = fedgen.run(finetuning(folder, "masked", {**TEXTS, "text_pair": "second", "length": 12}), tmp_path / "run")
    pairs = [(prompt["content"], answer["content"]) for prompt, answer in conversations()]
    exported = fedgen.export(result.folder, tmp_path / "model")
    batch = transformers.AutoTokenizer.from_pretrained(exported)(
        pairs, padding=True, truncation=True, return_tensors="pt"
    )
    assert batch.token_type_ids.any()
    expected = transformers.AutoModelForSequenceClassification.from_pretrained(exported)(**batch).logits.softmax(1)
    for predictions in (result.predict(pairs), fedgen.predict(exported, folder / "texts.csv")):
        torch.testing.assert_close(torch.from_numpy(predictions.probabilities), expected)
    with pytest.raises(SettingError, match="the model takes sentence pairs"):
        result.predict(["w1"])


@pytest.mark.ci
def test_the_model_transformers_brings_its_tokenizer(folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder / "llama", tmp_path / "own")
    experiment = finetuning(folder, "llama").replace(model={"name": "transformers", "folder": str(tmp_path / "own")})
    assert Federation(experiment).dataset.sha256 == Federation(finetuning(folder, "llama")).dataset.sha256


@pytest.mark.ci
@pytest.mark.parametrize("name", ["page.csv", "page.jsonl"])
def test_conversations_may_be_in_a_named_encoding(name: str, folder: Path) -> None:
    expected = loaded(folder, TEMPLATE, [{"prompt": "w0", "completion": "w1"}])
    text = "prompt,completion,é\nw0,w1,é" if name.endswith("csv") else '{"prompt": "w0", "completion": "w1", "é": 1}'
    (folder / name).write_text(text, "cp1252")
    tokenizer = {"tokenizer": "transformers", "parameters": {"folder": str(folder / "tokens")}}
    assert marked(Chat(train=name, test=name, encoding="cp1252", **tokenizer).load(folder)) == marked(expected)
