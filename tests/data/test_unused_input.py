"""Every reader uses all of its input, or names the rest in a note."""

import csv
import io
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image

import fedgen
from fedgen import registry
from fedgen.files.delimited import rows_of
from fedgen.files.table import read_columns

pytestmark = pytest.mark.usefixtures("empty_pdfs")


def load(folder, name, **parameters):
    return registry.build("dataset", name, parameters).load(folder)


def photos(root, form, **counts):
    """Write images of cats and dogs whose brightness is the number of images per class in their split."""
    for split, count in counts.items():
        for label in ("cat", "dog"):
            (folder := root / "photos" / form.format(split=split, label=label)).mkdir(parents=True, exist_ok=True)
            for number in range(count):
                Image.new("L", (4, 4), count).save(folder / f"{number}.png")


def brightness(x):
    return {*(x[:] * 255).round().flatten().tolist()}


@pytest.mark.parametrize("form", ["{split}/{label}", "{label}/{split}", "web/{split}/{label}", "{split}/web/{label}"])
@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("train", "val"),
        ("Train", "TEST"),
        ("Training", "Testing"),
        ("train", "valid"),
        ("seg_train", "val2017"),
        ("trainval", "test_imgs"),
    ],
)
def test_the_usual_names_are_splits(form, train, test, tmp_path):
    photos(tmp_path, form, **{train: 5, test: 2})
    data = load(tmp_path, "images", path="photos")
    assert (brightness(data.x), brightness(data.test_x), data.classes) == ({5}, {2}, ("cat", "dog"))
    assert (data.domains, data.remarks) == (("web",) if "web" in form else (), ())


def test_one_note_names_the_files_and_folders_beside_the_splits(tmp_path):
    photos(tmp_path, "{split}/{label}", train=5, val=3, test=2, unlabelled=1)
    (tmp_path / "photos/train/stray.png").touch()
    data = load(tmp_path, "images", path="photos")
    assert (brightness(data.x), brightness(data.test_x)) == ({5}, {2})
    (note,) = data.remarks
    assert "'train/stray.png', 'unlabelled', 'val'; data.validation" in note


def test_validation_images_replace_test_images_without_classes(tmp_path):
    photos(tmp_path, "{split}/{label}", train=5, val=3)
    (tmp_path / "photos/test").mkdir()
    data = load(tmp_path, "images", path="photos")
    assert brightness(data.test_x) == {3}
    assert "'test'" in data.remarks[0]


def test_classes_whose_names_end_like_splits_stay_classes(tmp_path):
    photos(tmp_path, "{split}", bullet_train=5, bus=5, crash_test=5, ship=5)
    assert load(tmp_path, "images", path="photos").classes == ("bullet_train", "bus", "crash_test", "ship")


def test_a_split_without_a_known_partner_is_named(tmp_path):
    photos(tmp_path, "{split}/{label}", train=5, unseen=5)
    assert "'train' is taken for a domain" in load(tmp_path, "images", path="photos").remarks[0]


def test_a_split_with_an_unknown_suffix_is_named(tmp_path):
    photos(tmp_path, "{split}/{label}", train_photos=5, test_photos=5)
    assert "'test_photos' is taken for a domain" in load(tmp_path, "images", path="photos").remarks[0]


def test_older_readings_keep_their_division_of_images(tmp_path):
    photos(tmp_path, "{split}/{label}", train=5, val=2)
    assert load(tmp_path, "images", path="photos", reading=2).domains == ("train", "val")
    encoded = {"dataset": {"name": "images", "path": "photos"}, "encoder": "torch.nn:Flatten"}
    assert load(tmp_path, "encoded", **encoded, reading=2).domains == ("train", "val")
    assert load(tmp_path, "encoded", **encoded).domains == ()


@pytest.mark.ci
def test_a_study_does_not_mix_two_readings(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgen.server.study.study.Study.write", lambda study: None)  # plots take seconds
    photos(tmp_path, "{split}/{label}", train=20, val=5)

    def sweep(seeds, **reading):
        data = {"dataset": {"name": "images", "path": str(tmp_path / "photos"), **reading}}
        fedgen.sweep(tiny(data=data), seeds=seeds, out=tmp_path / "study", runs_at_once=1)

    sweep(1, reading=2)
    with pytest.raises(fedgen.SettingError, match="parsed differently"):
        sweep(2)
    sweep(2, reading=2)


@pytest.mark.parametrize(
    ("name", "shape", "ignored"),
    [("images", (4, 4), "domain_train"), ("features", (4,), "classes"), ("sequences", (4,), "length_train")],
)
def test_unused_arrays_are_named(name, shape, ignored, tmp_path):
    x, y = np.ones((10, *shape), np.uint8), np.arange(10) % 2
    np.savez(tmp_path / "plain.npz", x_train=x, y_train=y)
    np.savez(tmp_path / "more.npz", x_train=x, y_train=y, x_val=x, **{ignored: y})
    assert load(tmp_path, name, path="plain.npz").remarks == ()
    assert load(tmp_path, name, path="more.npz").remarks == (f"more.npz: unused arrays: 'x_val', {ignored!r}",)


def test_unused_parts_of_leaf_are_named(tmp_path):
    content = {"users": ["a"], "hierarchies": [], "user_data": {"a": {"x": [[1], [2]], "y": [0, 1], "time": [1, 2]}}}
    for part in ("train", "test", "val"):
        (tmp_path / "leaf" / part).mkdir(parents=True)
        (tmp_path / "leaf" / part / "0.json").write_text(json.dumps(content))
    (tmp_path / "leaf/train/1.json.gz").touch()
    assert load(tmp_path, "leaf").remarks[0].endswith("'val', 'train/1.json.gz', 'hierarchies', 'time'")


def records():
    return [{"image": torch.ones(2, 2), "path": "a.png", "label": number % 2} for number in range(10)]


def test_unused_columns_of_records_are_named(tmp_path):
    assert load(tmp_path, f"{__name__}:records").remarks == ("data.dataset 'records': unused columns: 'path'",)


@pytest.mark.parametrize(
    ("file", "content", "unused"),
    [
        ("a.csv", "Survey\nText,title,category\nab,c,x\nde,f,y\n", "'title', 'line 1'"),
        ("a.jsonl", '{"text": "ab", "category": "x"}\n{"text": "de", "category": "y", "title": "f"}\n', "'title'"),
    ],
)
def test_unused_columns_of_texts_are_named(file, content, unused, tmp_path):
    (tmp_path / file).write_text(content)
    tokenizer = {"tokenizer": "byte_pairs", "parameters": {"files": [f"{file}:text"], "pairs": 0}}
    (note,) = load(tmp_path, "tokenised", train=file, test=file, **tokenizer).remarks
    assert note.endswith(f": {unused}")


@pytest.mark.ci
@given(
    st.lists(st.text('a\\", N', min_size=1).map(lambda text: f"b{text}"), min_size=1, max_size=4),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
)
@settings(max_examples=100)
def test_standard_csv_keeps_every_backslash(texts, quoting):
    written = io.StringIO()
    csv.writer(written, quoting=quoting).writerows(rows := [["text", "label"], *([text, "x"] for text in texts)])
    assert [[*cells] for _, cells in rows_of(written.getvalue(), Path("a.csv"))[0]] == rows


@pytest.mark.parametrize(
    ("lines", "texts"),
    [
        ([r'"say \"hi\"",x', r'"C:\\new",y'], ['say "hi"', r"C:\new"]),  # Spark
        ([r'"say \"hi\"",x', r'"\\host\new",y'], ['say "hi"', r"\\host\new"]),  # R
        ([r'"say \"hi\" \\",x', r"\N,y"], ['say "hi" \\', r"\N"]),  # MySQL
        ([r"say \"hi\"\, you,x", r"C:\\new,y"], ['say "hi", you', r"C:\new"]),  # csv.QUOTE_NONE
        ([r"na\"ive,x", r"\alpha,y"], [r"na\"ive", r"\alpha"]),  # LaTeX
        ([r'"C:\dir\",x', r'5" disk,y'], ["C:\\dir\\", '5" disk']),
    ],
)
def test_a_backslash_is_dropped_only_where_it_escapes(lines, texts, tmp_path):
    (path := tmp_path / "a.csv").write_text("\n".join(["text,label", *lines]))
    assert read_columns(path, ["text", "label"], reading=3)[0] == texts


@pytest.mark.ci
def test_tables_keep_backslashes_from_reading_4_on(tiny, run_in, tmp_path):
    rows = [f'"{name}",{number},{"ab"[number % 2]}' for number, name in enumerate([r'a\""b', r"c\d"] * 20)]
    (path := tmp_path / "a.csv").write_text("\n".join(["kind,size,label", *rows]))
    dataset = {"path": str(path), "label": "label", "ignore": ["size"]}
    assert "kind = cd" in load(tmp_path, "table", **dataset, reading=3).schema.features
    assert load(tmp_path, "table", **dataset).schema.features == (r"kind = a\"b", r"kind = c\d")
    for reading in (3, 4):  # new rows are read like those of training, or their categories would be unknown
        result = run_in(tiny(data={"dataset": {"name": "table", **dataset, "reading": reading}}), str(reading))
        assert not result.predict(path).remarks


@pytest.mark.ci
@pytest.mark.parametrize("more", ["", " 0.5", " {'weight': 2}"])
def test_unused_weights_of_edges_are_named(more, tiny, run_in, tmp_path):
    (path := tmp_path / "graph.txt").write_text(f"0 1{more}\n1 2 # a comment\n2 0\n")
    gossip = {"topology": {"name": "file", "path": str(path)}}
    result = run_in(tiny(data={"clients": 3}, federation={"mode": "gossip", "rounds": 1}, gossip=gossip))
    assert ("edges are unused" in (result.folder / "events.jsonl").read_text()) == bool(more)
