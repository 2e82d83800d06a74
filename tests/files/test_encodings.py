"""Text is UTF-8 unless a byte order mark or the user names another encoding, which a stored run may change."""

import gzip
import json

import pytest
import torch
from data_files import load
from studies import play_here

import fedgen
from fedgen import Experiment, SettingError
from fedgen.basics.new_data import reading_new_data
from fedgen.files.keys import drop
from fedgen.files.text import AS_OPTION, encoded_as, pieces, read_text
from fedgen.migrations.frozen_hash import digest
from fedgen.migrations.identity import decisive_settings
from fedgen.server.cli import main
from fedgen.server.experiment_file import dump
from fedgen.server.run.resuming.run_record import Recorded

TOWNS = ["Brno", "Győr", "Plzeň"]
ROWS = "\n".join(["size,town,state", *(f"{row}.5,{TOWNS[row % 3]},{('jó', 'rossz')[row % 2]}" for row in range(30))])
TEXTS = "\n".join(["text,category", *(f"from {TOWNS[row % 3]} {row},{TOWNS[row % 3]}" for row in range(30))])
KEY = "data.dataset.encoding"


def write(path, text=ROWS, encoding="cp1250"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text, encoding)
    return str(path)


def experiment(path, rounds=1, **dataset):
    return Experiment(
        data={"dataset": {"name": "table", "path": path, **dataset}, "clients": 2, "partition": "iid"},
        model="logistic",
        federation={"rounds": rounds},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def train(experiment, folder):
    return fedgen.run(experiment, folder, resume=True, progress=False)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_byte_order_mark_overrides_the_setting(encoding, tmp_path):
    write(tmp_path / "table.csv", "\ufeff" + ROWS, encoding)
    assert load(tmp_path, "table", label="town", encoding="cp1252").classes == tuple(TOWNS)
    assert "".join(piece.content for piece in pieces(tmp_path / "table.csv", 64)) == ROWS


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("read", [read_text, lambda path: [*pieces(path, 64)]], ids=["whole", "in pieces"])
def test_other_bytes_are_refused_with_their_line(read, pack, tmp_path):
    (tmp_path / "edges").write_bytes(pack(f"{ROWS}\nGen".encode() + b"\xe8"))
    with pytest.raises(SettingError, match=r"edges, line 32: .*0xe8 after 'Gen'.*save it as UTF-8$"):
        read(tmp_path / "edges")


@pytest.mark.parametrize("read", [read_text, lambda path: [*pieces(path, 64)]], ids=["whole", "in pieces"])
def test_utf16_without_a_mark_is_named_also_if_it_is_not_valid_utf8(read, tmp_path):
    write(tmp_path / "table.csv", encoding="utf-16-le")
    with pytest.raises(SettingError, match="UTF-16 without a byte order mark"):
        read(tmp_path / "table.csv")


@pytest.mark.parametrize("name", ["table", "tokenised", "corpus"])
def test_a_named_encoding_gives_the_samples_of_utf8(name, tmp_path):
    def read(file, **more):
        if name == "table":
            return load(tmp_path, name, path=file, ignore=["text"], **more)
        return load(tmp_path, name, train=file, tokenizer="byte_pairs", parameters={"files": [f"{file}:text"]}, **more)

    text = TEXTS.replace("from", "1,from").replace("text,", "size,text,")
    write(tmp_path / "page.csv", text)
    write(tmp_path / "utf8.csv", text, "utf-8")
    with pytest.raises(SettingError, match=r'page\.csv, line 3: .*CSV UTF-8.*encoding = "cp1252"'):
        read("page.csv")
    read("page.csv", encoding="cp1252")  # the wrong one must leave no trace
    found, expected = read("page.csv", encoding="cp1250"), read("utf8.csv")
    assert found.classes == expected.classes
    assert torch.equal(found.x, expected.x)


def test_a_schema_stays_utf8_beside_a_table_in_a_code_page(tmp_path, capsys):
    table, schema = write(tmp_path / "table.csv"), tmp_path / "schema.toml"
    assert main(["describe", table]) != 0
    assert "--encoding" in capsys.readouterr().err
    assert main(["describe", table, "--encoding", "cp1250", "--label", "town", "--out", str(schema)]) == 0
    assert load(tmp_path, "table", schema=schema.name, encoding="cp1250").classes == tuple(TOWNS)


@pytest.mark.parametrize("encoding", ["ansi", "base64"])
def test_an_unknown_encoding_is_refused(encoding, tmp_path):
    write(tmp_path / "table.csv")
    with pytest.raises(SettingError, match=f"encoding '{encoding}'"):
        load(tmp_path, "table", encoding=encoding)


@pytest.mark.ci
def test_predict_does_not_inherit_the_encoding(tmp_path, capsys):
    table = write(tmp_path / "table.csv")
    result = train(experiment(table, encoding="cp1250"), tmp_path / "run")
    labels = result.predict(write(tmp_path / "new.csv", encoding="utf-8")).labels.tolist()
    assert result.predict(table, encoding="cp1250").labels.tolist() == labels
    assert fedgen.predict(result, table, encoding="cp1250").labels.tolist() == labels
    assert main(["predict", str(result.folder), table]) != 0
    assert "--encoding" in capsys.readouterr().err
    assert main(["predict", str(result.folder), table, "--encoding", "cp1250"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 31


@pytest.mark.ci
def test_a_run_may_change_its_encoding_but_not_its_samples(tmp_path):
    table, folder = write(tmp_path / "table.csv"), tmp_path / "run"
    assert experiment(table, encoding="cp1250").identity == experiment(table).identity
    train(experiment(table, encoding="cp1250"), folder)
    with pytest.raises(SettingError, match="hash differs"):
        fedgen.resume(folder, rounds=2, overrides={KEY: "cp1251"}, progress=False)
    write(tmp_path / "table.csv", encoding="utf-8")
    train(experiment(table, 2), folder)
    write(tmp_path / "table.csv", encoding="iso8859-2")
    resumed = fedgen.resume(folder, rounds=3, overrides={KEY: "iso8859-2"}, progress=False)
    assert resumed.sha256 == train(experiment(table, 3, encoding="iso8859-2"), tmp_path / "whole").sha256


def test_a_resubmitted_file_may_name_another_encoding(tmp_path):
    table, file = write(tmp_path / "table.csv", encoding="utf-8"), tmp_path / "job.toml"
    file.write_text(dump(experiment(table)))
    fedgen.run(file, tmp_path / "run", progress=False)
    file.write_text(dump(experiment(write(tmp_path / "table.csv"), encoding="cp1250")))
    assert main(["resume", str(tmp_path / "run"), "--experiment", str(file), "--rounds", "2"]) == 0


def note_code_pages(folder, pages):
    """Make a run on UTF-8 files look as if version 0.9 had read these {file: code page}."""
    lines = []
    for path, page in pages.items():
        write(path, path.read_text("utf-8"), page)
        reason = f"{path.name} is not UTF-8, and read as {page.replace('cp', 'Windows-')} ('jó'); save it as UTF-8"
        lines.append(json.dumps({"event": "note", "round": 0, "reason": reason}) + "\n")
    with (folder / "events.jsonl").open("a") as events:
        events.writelines(lines)


@pytest.mark.ci
@pytest.mark.parametrize("second", ["cp1250", "cp1252", None])
def test_a_stored_run_gets_the_code_page_that_its_notes_name_for_all_files(second, tmp_path):
    files = [tmp_path / site / "rows.csv" for site in ("north", "south")]
    texts = [ROWS, ROWS.replace("Győr", "Brno").replace("Plzeň", "Brno").replace(".5", ".25")]
    paths = [write(file, text, "utf-8") for file, text in zip(files, texts, strict=True)]
    whole = train(experiment(paths, 2), tmp_path / "whole")
    folder = train(experiment(paths), tmp_path / "run").folder
    note_code_pages(folder, {files[0]: "cp1250"} | ({files[1]: second} if second else {}))
    assert len(fedgen.predict(folder, write(tmp_path / "new.csv", encoding="utf-8"))) == 30
    if second != "cp1250":
        with pytest.raises(SettingError, match=r"rows\.csv, line 2: .*UTF-8"):
            fedgen.resume(folder, rounds=2, progress=False)
        for file, text in zip(files, texts, strict=True):
            write(file, text, "utf-8")
    assert fedgen.resume(folder, rounds=2, progress=False).sha256 == whole.sha256
    assert ('encoding = "cp1250"' in (folder / "resolved.toml").read_text()) == (second == "cp1250")


@pytest.mark.ci
@pytest.mark.parametrize("second", ["ascii", "utf-8-sig"])
def test_a_stored_run_gets_its_code_page_beside_files_that_it_cannot_change(second, tmp_path):
    other = ROWS.replace(".5", ".25").encode(second, "ignore").decode(second)
    paths = [write(tmp_path / "north.csv", encoding="utf-8"), write(tmp_path / "south.csv", other, second)]
    whole = train(experiment(paths, 2), tmp_path / "whole")
    folder = train(experiment(paths), tmp_path / "run").folder
    note_code_pages(folder, {tmp_path / "north.csv": "cp1250"})
    assert fedgen.resume(folder, rounds=2, progress=False).sha256 == whole.sha256


@pytest.mark.ci
def test_a_study_keeps_its_runs_in_one_row_under_another_encoding(tmp_path, monkeypatch):
    play_here(monkeypatch)
    table, options = write(tmp_path / "table.csv", encoding="utf-8"), {"out": tmp_path / "study", "progress": False}
    (first,) = fedgen.sweep(experiment(table), seeds=1, **options).runs
    note_code_pages(first.folder, {tmp_path / "table.csv": "cp1250"})
    assert fedgen.sweep(experiment(table), seeds=2, **options).state == "completed"
    fedgen.sweep(experiment(table, encoding="cp1250"), seeds=2, **options)
    write(tmp_path / "table.csv", encoding="utf-8")
    study = fedgen.sweep(experiment(table, 2), seeds=3, **options)
    assert [(each.state, each.rounds_run) for each in study.runs] == [("completed", 2)] * 3
    assert first.folder in [each.folder for each in study.runs]
    assert "encoding" not in (tmp_path / "study" / "table.csv").read_text().partition("\n")[0]


@pytest.mark.ci
def test_a_stored_run_on_a_subclass_lacks_the_setting_and_resumes(tmp_path, user_module):
    user_module("own_tables", "from fedgen.plugins.tables.table_source import OwnTable\nclass Rows(OwnTable): pass")
    on_subclass = experiment(write(tmp_path / "table.csv", encoding="utf-8"), name="own_tables:Rows")
    folder = train(on_subclass, tmp_path / "run").folder
    recorded = Recorded.read(folder)
    earlier = digest(decisive_settings(drop(recorded.experiment({}).model_dump(), KEY)))
    (folder / "environment.json").write_text(json.dumps({**recorded.environment, "identity": earlier}))
    assert fedgen.resume(folder, rounds=2, progress=False).rounds == 2


@pytest.mark.parametrize("page", ["cp1250", "latin-1"])
def test_utf8_is_refused_under_a_code_page_unless_it_is_ascii_or_marked(page, tmp_path):
    table = write(tmp_path / "table.csv", encoding="utf-8")
    with pytest.raises(SettingError, match=r"table\.csv is UTF-8.*byte order mark"):
        fedgen.load_data(experiment(table, encoding=page))
    with encoded_as(page, [tmp_path / "table.csv"], AS_OPTION), pytest.raises(SettingError, match="is UTF-8"):
        next(pieces(tmp_path / "table.csv", 7))
    for text, encoding in ((ROWS, "utf-8-sig"), (ROWS.encode("ascii", "ignore").decode(), "ascii"), (ROWS, "cp1250")):
        assert (
            len(fedgen.load_data(experiment(write(tmp_path / "table.csv", text, encoding), encoding=page)).classes) == 2
        )


@pytest.mark.ci
def test_a_stored_run_goes_on_reading_utf8_in_its_code_page(tmp_path):
    table = write(tmp_path / "table.csv", encoding="utf-8")
    with reading_new_data(False):  # as in 0.10
        train(experiment(table, encoding="latin-1"), tmp_path / "run")
    assert train(experiment(table, 2, encoding="latin-1"), tmp_path / "run").rounds == 2
    assert fedgen.resume(tmp_path / "run", rounds=3, progress=False).rounds == 3


@pytest.mark.parametrize(
    "read",
    [lambda path: read_text(path).content, lambda path: "".join(each.content for each in pieces(path, 64))],
    ids=["whole", "in pieces"],
)
@pytest.mark.parametrize("named", [None, "cp1252", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("actual", ["utf-16-le", "utf-16-be"])
def test_utf16_without_a_mark_is_read_or_gets_a_remedy_that_works(actual, named, read, tmp_path):
    write(path := tmp_path / "table.csv", encoding=actual)
    if actual != {"utf-16": "utf-16-le"}.get(named, named):
        with encoded_as(named, [path]), pytest.raises(SettingError, match=f'encoding = "{actual}"'):
            read(path)
        named = actual
    with encoded_as(named, [path]):
        assert read(path) == ROWS


@pytest.mark.ci
def test_only_a_stored_study_reads_utf8_in_a_code_page_and_is_not_told_to_drop_its_reading(tmp_path, monkeypatch):
    play_here(monkeypatch)
    garbled = experiment(write(tmp_path / "table.csv", encoding="utf-8"), encoding="latin-1", reading=6)
    options = {"out": tmp_path / "study", "progress": False}
    assert [run.state for run in fedgen.sweep(garbled, seeds=1, **options).planned] == ["refused"]
    with reading_new_data(False):  # as in 0.10
        fedgen.sweep(garbled, seeds=1, **options)
    study = fedgen.sweep(garbled, seeds=2, **options)
    assert [run.state for run in study.runs] == ["completed"] * 2
    assert not any("reading" in warning for warning in study.warnings)
