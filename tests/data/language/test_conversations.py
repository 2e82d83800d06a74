"""Instruction data is read in the usual layouts and formats, and a bad line is named."""

import csv
import gzip
import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from fedgen import Experiment
from fedgen.data.language.chat import Chat
from fedgen.data.language.conversations import Columns
from fedgen.errors import SettingError

PAIRS = [("Sum up, please\n\n1; 2", 'It is "3".\nDone'), ("Total\n\nGröße?", "42"), ("Why\n\nnot", "N/A")]
EXPECTED = [({"role": "user", "content": q}, {"role": "assistant", "content": a}) for q, a in PAIRS]


def record(layout: str, question: str, answer: str) -> dict[str, Any]:
    user, assistant = {"role": "user", "content": question}, {"role": "assistant", "content": answer}
    instruction, context = question.split("\n\n")
    layouts: dict[str, dict[str, Any]] = {
        "messages": {"messages": [user, assistant]},
        "parts": {
            "messages": [{**each, "content": [{"type": "text", "text": each["content"]}]} for each in (user, assistant)]
        },
        "sharegpt": {"conversations": [{"from": "human", "value": question}, {"from": "gpt", "value": answer}]},
        "alpaca": {"instruction": instruction, "input": context, "output": answer},
        "alpaca without input": {"instruction": question, "input": "", "output": answer},
        "dolly": {"instruction": instruction, "context": context, "response": answer},
        "completion": {"Prompt": question, "Completion": answer},
        "named": {"answer": answer, "question": question},
    }
    return {"who": "north", **layouts[layout]}


def write(path: Path, records: list[dict[str, Any]], separator: str = ",") -> Path:
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path)
        return path
    text = io.StringIO()
    if ".csv" in path.name:
        writer = csv.DictWriter(text, [*records[0]], delimiter=separator)
        writer.writeheader()
        writer.writerows(records)
    elif path.name == "array.json":
        json.dump(records, text, indent=1)
    else:
        text.write("\ufeff" + "\r\n\r\n".join(map(json.dumps, records)))
    data = text.getvalue().encode()
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    return path


@pytest.mark.parametrize("file", ["a.jsonl", "a.jsonl.gz", "lines.json", "array.json", "a.csv", "b.csv", "a.parquet"])
def test_every_layout_gives_the_same_conversations(file: str, tmp_path: Path) -> None:
    for layout in ("messages", "parts", "sharegpt", "alpaca", "alpaca without input", "dolly", "completion", "named"):
        path = write(tmp_path / file, [record(layout, *pair) for pair in PAIRS], ";" if file == "b.csv" else ",")
        columns = Columns(*(("question", "answer") if layout == "named" else (None, None)), client="who")
        conversations = [*columns.read(path)]
        assert [each.messages for each in conversations] == EXPECTED, layout
        assert {each.client for each in conversations} == {"north"}


@pytest.mark.parametrize("answer", ['He said "hi",\nand left.', 'print("a\\"b\\n")', "C:\\a, b\\", "    return 1\n"])
def test_csv_keeps_quotes_backslashes_and_indentation(answer: str, tmp_path: Path) -> None:
    messages = ({"role": "user", "content": "Go on."}, {"role": "assistant", "content": answer})
    for found in ({"messages": json.dumps(messages)}, {"prompt": " Go on. ", "completion": answer}):
        assert [each.messages for each in Columns().read(write(tmp_path / "a.csv", [found] * 2))] == [messages] * 2


def test_csv_may_escape_quotes_with_backslashes(tmp_path: Path) -> None:
    for cell, answer in ((r'"say \"hi\""', 'say "hi"'), (r'"5\", or so"', '5", or so'), (r"5\"", '5"')):
        (tmp_path / "a.csv").write_text(f"prompt,completion\na,{cell}\n")
        assert [each.answer for each in Columns(legacy=True).read(tmp_path / "a.csv")] == [answer]
        now = answer if cell.startswith('"') else cell  # outside quotation marks, a backslash is text
        assert [each.answer for each in Columns().read(tmp_path / "a.csv")] == [now]


def test_csv_keeps_backslashes_that_escape_nothing_unless_the_run_is_older(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("prompt,completion\n" + r'a,"say \"hi\" in C:\temp"')
    found = [each.answer for legacy in (False, True) for each in Columns(legacy=legacy).read(tmp_path / "a.csv")]
    assert found == ['say "hi" in C:\\temp', 'say "hi" in C:temp']


def test_a_table_may_have_a_title_or_no_header(tmp_path: Path) -> None:
    (tmp_path / "title.csv").write_text("Export of May,\n\nprompt,completion\na,b\n,\nc,d\n")
    (tmp_path / "bare.tsv").write_text("a\tb\nc\td\n")
    for columns, file in ((Columns(), "title.csv"), (Columns("0", "1"), "bare.tsv")):
        assert [each.answer for each in columns.read(tmp_path / file)] == ["b", "d"]


def test_a_conversation_ends_with_its_last_answer_and_a_prompt_needs_none() -> None:
    roles = ["user", "assistant", "user"]
    found = {"system": "Be brief.", "messages": [{"role": role, "content": 7} for role in roles]}
    trained, asked = (Columns(needs_answer=needs).conversation("here", found) for needs in (True, False))
    assert [each["role"] for each in trained.messages] == ["system", "user", "assistant"]
    assert (trained.answer, asked.answer, len(asked.prompt)) == ("7", None, 4)


USER = '{"role": "user", "content": "a"}'


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"prompt": "a", "completion": "b"', "invalid JSON"),
        ('["a", "b"]', "expected a JSON object"),
        ('{"question": "a", "answer": "b"}', "found 'question', 'answer'; name others with data.dataset.prompt"),
        ('{"prompt": "a", "completion": " "}', "'completion' is empty"),
        ('{"prompt": null, "completion": "b"}', "'prompt' is empty"),
        ('{"prompt": {"a": 1}, "completion": "b"}', "'prompt' must be text"),
        ('{"prompt": "\\ud83d", "completion": "b"}', "half of a surrogate pair"),
        ('{"messages": "hello"}', "must be a list"),
        ('{"messages": ["hello"]}', "message 1 of 'messages' must be"),
        (f'{{"messages": [{USER}]}}', "no message of the role 'assistant'"),
        (f'{{"messages": [{USER}, {{"role": "asistant", "content": "b"}}]}}', "has the role 'asistant'"),
        (f'{{"messages": [{USER}, {{"role": "assistant"}}]}}', "message 2 of 'messages' has no content"),
        (f'{{"messages": [{USER}, {{"role": "assistant", "content": "b", "weight": 0}}]}}', "has the weight 0"),
        (f'{{"messages": [{USER}, {{"role": "assistant", "content": "b", "weight": 0.5}}]}}', "has the weight 0.5"),
    ],
)
def test_a_bad_line_is_named(line: str, message: str, tmp_path: Path) -> None:
    for name in ("train.jsonl", "test.jsonl"):
        (tmp_path / name).write_text(f'{{"prompt": "a", "completion": "b"}}\n\n{line}\n')
    with pytest.raises(SettingError, match=rf"train\.jsonl, line 3.*{message}"):
        Chat().load(tmp_path)


@pytest.mark.parametrize("end", ["\r", "\r\n", "\r\r\n"])
@pytest.mark.parametrize("file", ["a.jsonl", "lines.json", "array.json"])
def test_json_may_have_any_line_ends(file: str, end: str, tmp_path: Path) -> None:
    lines = [json.dumps({"prompt": "a", "completion": answer}, ensure_ascii=False) for answer in ("b\u2028c", "d\r")]
    text = f"[{lines[0]},{end}{end}{lines[1]}]" if file == "array.json" else f"{lines[0]}{end}{end}{lines[1]}{end}"
    (tmp_path / file).write_bytes(text.encode())
    found = [(each.place.split(", ")[1], each.answer) for each in Columns().read(tmp_path / file)]
    assert found == [("line 1", "b\u2028c"), ("line 3", "d\r")]


@pytest.mark.parametrize("file", ["a.jsonl", "a.csv", "a.parquet"])
def test_history_and_input_are_read_unless_the_run_is_older(file: str, tmp_path: Path) -> None:
    path = write(tmp_path / file, [{"history": [["q", "a"]], "instruction": "r", "input": "x", "answer": "b"}])
    (now,), (before,) = (Columns("instruction", "answer", legacy=legacy).read(path) for legacy in (False, True))
    assert ([each["content"] for each in now.messages], now.unused) == (["q", "a", "r\n\nx", "b"], ())
    assert [each["content"] for each in before.messages] == ["r", "b"]


def test_everything_that_is_not_used_is_named() -> None:
    system, user, answer = ({"role": role, "content": "a"} for role in ("system", "user", "assistant"))
    talk = [system, {**user, "weight": 0, "name": None}, {**answer, "weight": 1, "reasoning_content": "b"}, user]
    record = {"talk": talk, "system": "another", "tools": [{"name": "f"}], "empty": "", "history": "free text"}
    assert Columns(messages="talk").conversation("here", record).unused == (
        "the field 'reasoning_content' of assistant messages",
        *(f"the column {name!r}" for name in ("system", "tools", "history")),
        "messages after the last answer",
    )
    with pytest.raises(SettingError, match="no column 'tlak'; did you mean 'talk'"):
        Columns(messages="tlak").conversation("here", record)


def test_decomposed_accents_are_composed() -> None:
    assert Columns().conversation("here", {"prompt": "Who?", "completion": "Zoe\u0308"}).answer == "Zo\u00eb"


def test_messages_may_be_an_array_as_in_a_data_frame() -> None:
    assert Columns().conversation("here", {"messages": np.array(EXPECTED[0])}).messages == EXPECTED[0]


def test_a_bad_record_of_other_formats_is_named(tmp_path: Path) -> None:
    records = [{"prompt": "a", "completion": answer} for answer in ("b", "")]
    for file, place in (("array.json", "line 6, record 2"), ("a.csv", "line 3"), ("a.parquet", "row 2")):
        with pytest.raises(SettingError, match=f"{file}, {place}: 'completion' is empty"):
            list(Columns().read(write(tmp_path / file, records)))


def test_loss_metrics_and_partition_follow_from_the_data_set() -> None:
    experiment = Experiment(data={"dataset": {"name": "chat", "client": "who"}})
    assert (experiment.model.loss, experiment.data.partition.name) == ("token_cross_entropy", "natural")
    assert experiment.model.metrics == ("perplexity", "token_accuracy")
    assert Experiment().replace(data={"dataset": "chat"}).model == experiment.model
    assert experiment.replace(model={"metrics": ["exact_match"]}).model.metrics == ("exact_match",)
