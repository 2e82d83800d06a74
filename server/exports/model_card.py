"""Writes the README (model card) of an exported model."""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from platform import python_version
from typing import Any

from fedgen.data.preparation import Preparation
from fedgen.data.vision.image_decoding import ImageInputReader
from fedgen.evaluation.metric_names import MetricName, in_words
from fedgen.server.exports.example import ExampleProgram
from fedgen.server.formatting import human_metric, markdown, printable
from fedgen.server.store.file_names import MLFLOW_LOADER
from fedgen.settings.display_names import method_in_words, part_in_words
from fedgen.settings.sections import ModelSection

UNMEASURED = "None were measured for this model."
LIMIT = "Metrics are those of held-out samples of the same data; other data may be harder."


def readme_of(card: Mapping[str, Any], example: ExampleProgram, remark: str) -> str:
    """Write the README, with an example program and a `remark` on its samples."""
    owner = f" of client {card['client']}" if card["client"] is not None else ""
    network = card["network"]
    torch = "torch" if network.keys() & {"layers", "source"} else needed_torch(network)
    also = f"`model.pt2` is for {needed_torch(network)}.\n" if "program" in network and "layers" in network else ""
    usage = [
        f"A trained model{_text(owner)}. It needs {torch}, {example.needs}. In this folder:\n",
        f"```python\n{example.code}```\n",
        *([remark] if remark else []),
        "`preparation.json` says what a sample goes through before the model, and `model.py` does it.\n",
        *([also] if also else []),
    ]
    return page_of(card, usage, card["parameters"], LIMIT)


def needed_torch(written: Mapping[str, Any]) -> str:
    """Name the torch version that reads the programs that a card describes."""
    return f"torch {written['torch']} (its programs may not load in other versions)"


def page_of(
    card: Mapping[str, Any], usage: Iterable[str], parameters: int | None, limit: str, unmeasured: str = UNMEASURED
) -> str:
    """Write a model card after its `usage`. `limit` qualifies the metrics, and `unmeasured` replaces missing ones."""
    training = card["training"]
    data = card["data"]
    experiment = training["experiment"]
    model = experiment["model"]
    method = experiment["training"]["method"]
    called = method_in_words(method["name"], experiment)

    settings: dict[str, object] = {}
    if parameters is not None:
        network = _describe_part(part_in_words("model", model["name"]), model)
        settings["model"] = f"{network}, {parameters:,} parameters"
    settings["method"] = _describe_part(called, method)
    if "auto_rule" in training:
        settings["aggregation rule"] = f"auto, {training['auto_rule']}"
    settings["participants"] = f"{training['participants']:,} ({training['mode']})"
    settings["rounds"] = training["rounds"]
    if "state" in training:
        settings["state of the run"] = training["state"]
    settings["fedgen"] = card["fedgen"]

    # The integers in `data` count the samples of the splits, except for "reading", which is a version.
    split_sizes = {key: number for key, number in data.items() if isinstance(number, int) and key != "reading"}
    samples = ", ".join(f"{number:,} {key}" for key, number in split_sizes.items())
    data_rows = {"data set": data["dataset"]}
    if samples:
        data_rows["samples"] = samples
    if card.get("kind") == "model" and "classes" in card:
        data_rows["classes, from index 0"] = _labels(card["classes"])
    data_rows["SHA-256"] = data["sha256"] or "kept back"

    metrics = {in_words(name): human_metric(name, value) for name, value in card["metrics"].items()}
    hashes = {name: each["sha256"] for name, each in card["files"].items()}

    # The lines are joined by line breaks, so one that ends in its own is followed by an empty line.
    lines = [f"# {_text(training['name'])}\n", *usage, "## Metrics\n"]
    if metrics:
        lines += [_table(metrics), f"{_text(measured_on(card))}\n"]
    else:
        lines.append(f"{unmeasured}\n")
    lines += ["## Data\n", _table(data_rows)]
    lines += ["## Settings\n", _table(settings), "`card.json` has all of them.\n"]

    lines += ["## Limits\n", f"- {card['notice']}"]
    if "membership" in card:
        lines.append(f"- {_text(card['membership']['summary'])}")
    lines.append(f"- {_text(_guarantee(card['privacy']))}")
    lines += [f"- {_text(line)}" for line in _by_server(card.get("by_server"))]
    if metrics:
        lines.append(f"- {limit}")

    lines += ["", "## Files\n", _table(hashes, ("file", "SHA-256"))]
    return "\n".join(lines)


def _labels(classes: Iterable[str | None]) -> str:
    return ", ".join("(kept back)" if name is None else name for name in classes)


def measured_on(card: Mapping[str, Any]) -> str:
    """Say on which samples the metrics of a card were measured."""
    if card.get("measured_on"):
        return str(card["measured_on"])
    data = card["data"]

    def samples(split: str) -> str:
        count = data.get(split)
        return f"the {count:,} {split} samples" if isinstance(count, int) else f"the server's {split} samples"

    names = [MetricName.of(name) for name in card["metrics"]]
    others = {
        "validation": (samples("validation"), any(name.split == "validation" for name in names)),
        "client": ("the clients' local test sets", any(name.of_clients for name in names)),
        "train": ("the clients' training batches", any(name.split == "train" for name in names)),
        "own": ("this site's held-out samples", any(name.measure.startswith("own_") for name in names)),
    }
    further = [f'"{word} ..." on {where}' for word, (where, occurs) in others.items() if occurs]
    return f"Measured on {'; '.join([samples('test'), *further])}."


def _guarantee(privacy: Mapping[str, Any] | str) -> str:
    """Describe the privacy guarantee."""
    known = {} if isinstance(privacy, str) else {unit: each for unit, each in privacy["epsilon"].items() if each}
    if isinstance(privacy, str) or not known:
        return "The model has no differential privacy guarantee and may leak its training data."
    bounds = " and ".join(f"{each:.3g} for every {unit}" for unit, each in known.items())
    search = privacy.get("search")
    chosen = f": that of all {search['runs']} runs of the study that it was taken from" if search else ""
    chosen += f", for the data of {privacy['site']} by its own ledger" if "site" in privacy else ""
    if privacy.get("noise") == "repeatable":
        return (
            "The model has no differential privacy guarantee, as anyone who knows the seed can remove the noise. With "
            f"secret noise, epsilon would be {bounds}, at delta {privacy['delta']}{chosen}."
        )
    further = "Whatever else is released of the same data adds to it."
    return f"Differential privacy: epsilon is {bounds}, at delta {privacy['delta']}{chosen}. {further}"


def _by_server(claims: Mapping[str, Any] | None) -> Iterator[str]:
    """Describe what a site received with a model and cannot verify."""
    if claims is None:
        return
    yield "The weights, and all metrics but this site's own, are as the server reported them, and cannot be verified."
    with suppress(KeyError, TypeError, ValueError, AttributeError):  # a server may send anything
        if claims["privacy"] != "none":
            yield f"The server says of all participants, which this site cannot check: {_guarantee(claims['privacy'])}"


def _describe_part(name: str, part: Mapping[str, Any]) -> str:
    own = ", ".join(f"{key} = {_inner(value)}" for key, value in part.items() if key not in ModelSection.model_fields)
    return f"{name} ({own})" if own else name


def _inner(value: object) -> object:
    if isinstance(value, Mapping) and "name" in value:
        return _describe_part(value["name"], value)
    if isinstance(value, list) and any(isinstance(each, Mapping) for each in value):
        return f"[{', '.join(str(_inner(each)) for each in value)}]"
    return value


def _table(rows: Mapping[str, object], head: Iterable[str] = ("", "")) -> str:
    lines = [[*head], ["---", "---"], *([_text(name), _text(value)] for name, value in rows.items())]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _text(value: object) -> str:
    return markdown(printable(value))


def remark_of(preparation: Preparation) -> str:
    """Explain how cells are written or images are scaled; "" if there is nothing to say."""
    intake = preparation.intake
    if isinstance(intake, ImageInputReader):
        _, height, width = intake.shape
        files = (
            "With Pillow and NumPy, `predict` also takes image files or Pillow images, and reads them as the run did.\n"
        )
        resize = f"For arrays, resize the images first, by Pillow's `image.resize(({width}, {height}))`.\n"
        return files + (resize if intake.scales else "")
    if intake.exported_code is None:
        return ""
    return "Cells are values of Python, or texts as the file of the training data has them.\n"


def model_of_mlflow(preparation: Mapping[str, Any]) -> str:
    """Write MLmodel from preparation.json, with a signature if the samples are rows of a table."""
    loader = PurePosixPath(MLFLOW_LOADER)
    return f"""\
# For mlflow.pyfunc.load_model, which gets a model with `predict`.
flavors:
  python_function:
    loader_module: {loader.stem}
    code: {loader.parent}
    data: .
    python_version: {python_version()}
{"".join(_signature(preparation)) if preparation["intake"]["kind"] == "table" else ""}"""


def _signature(preparation: Mapping[str, Any]) -> Iterator[str]:
    """Columns of any type: MLflow would refuse integers for a column of fractions, and the model checks values."""
    targets = preparation["targets"]
    numbers = targets["kind"] == "numbers"
    columns = [_column(each["name"], "any") for each in preparation["intake"]["columns"]]
    outputs = [_column("prediction", "double" if numbers else "string")]
    outputs += [] if numbers else [_column(f"probability {name}", "double") for name in targets["names"]]
    yield "signature:\n"
    for name, schema in (("inputs", columns), ("outputs", outputs)):
        yield f"  {name}: {json.dumps(json.dumps(schema))}\n"


def _column(name: str, type: str) -> dict[str, object]:
    return {"type": type, "name": name, "required": True}
