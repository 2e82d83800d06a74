"""Writes the trained model of a run as a folder that needs torch and no fedgen.

The folder has model.safetensors, the loader model.py, preparation.json, the network as model.pt2, MLmodel for MLflow,
and the card as README.md and card.json. If `torch.export` cannot trace a custom module, source/ has its code; such a
Hugging Face model is exported for transformers only. A custom tokenizer is not included. Without peft, an exported
adapter is not verified.
"""

import csv
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from torch import Tensor, nn

from fedgen import registry
from fedgen.basics.json_types import Json
from fedgen.basics.sharing.masking import line_of_key, mask_settings
from fedgen.contracts import Method
from fedgen.contracts.intake import InputReader
from fedgen.custom.cuda_redirection import cuda_as_host
from fedgen.custom.weight_copies import has_layer_from_package, is_from_package
from fedgen.data.language.prompts import Prompts
from fedgen.data.language.token_intake import TokenInputReader
from fedgen.data.preparation import Preparation
from fedgen.data.start_run import WeightsScaling
from fedgen.data.vision.image_decoding import ImageInputReader
from fedgen.errors import SettingError
from fedgen.files.atomic import write_files, write_json
from fedgen.files.folders import data_folder
from fedgen.files.keys import get
from fedgen.files.shared.outages import unavailable_as_setting_error
from fedgen.models.hub.pretrained import exported_language_model
from fedgen.models.hub.prompt import Prompted
from fedgen.models.hub.task_modules import LanguageModel, Pretrained
from fedgen.server.exports.example import example_of
from fedgen.server.exports.model_card import LIMIT, measured_on, model_of_mlflow, page_of, readme_of, remark_of
from fedgen.server.exports.pretrained import files_of, remark_on, tokenizer_files
from fedgen.server.exports.private_card import public_metrics, public_origin
from fedgen.server.exports.prompted import PromptedExport
from fedgen.server.exports.rare_categories import check_rare_categories
from fedgen.server.exports.source_excerpt import excerpt
from fedgen.server.exports.standalone import ExportedModel
from fedgen.server.exports.torch_program import VERSION, layers_of, program_of, source_of
from fedgen.server.exports.verify import verify_network, verify_pretrained, verifying
from fedgen.server.run.result import Result
from fedgen.server.run.resuming.code_changes import ALL_SAMPLES
from fedgen.server.run.resuming.run_record import TEST_OF_CLIENTS, Recorded
from fedgen.server.run.trained.scoring import differing
from fedgen.server.run.trained.trained_model import TrainedModel, trained_model
from fedgen.server.run.trained.without_gpu import gpu_of_custom_model
from fedgen.server.store.file_names import (
    CARD,
    CLIENTS,
    CODE,
    EXPORT_FILES,
    FORMAT,
    KIND,
    MLFLOW,
    MLFLOW_LOADER,
    NO_METRICS,
    PARTITION,
    PREPARATION,
    PROGRAM,
    READING,
    README,
    WEIGHTS,
)
from fedgen.server.store.privacy_guarantee import model_guarantee
from fedgen.server.store.run_folder import read_object
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment
from fedgen.tracking.predictions import Predictions
from fedgen.version import __version__

NOTICE = (
    "Weights, categories, mean and standard deviation are those of the training data, and may reveal some of them; do "
    "not publish this folder where the data may not be published."
)
NOTICE_OF_NOISE = (
    "`privacy` gives the differential privacy guarantee of the weights, for a participant or a sample. The form "
    "of the data, such as its classes or its declared schema, counts as public."
)

NOTICE_OF_OWN = (
    "Only the global model is differentially private. This one was trained on its client's samples without noise, and "
    "may reveal them; do not publish this folder where they may not be published."
)


def export_model(
    run: Path,
    folder: Path,
    best: bool = False,
    client: str | int | None = None,
    with_keys: Collection[str] = (),
    with_rare_categories: bool = False,
) -> Path:
    """Write a run's weights, preprocessing, card and a Python file that uses them. Return the folder."""
    check_new_folder(folder)
    with cuda_as_host(bool(gpu_of_custom_model(run))):
        return _export_model(run, folder, best, client, with_keys, with_rare_categories)


def _export_model(
    run: Path,
    folder: Path,
    best: bool,
    client: str | int | None,
    with_keys: Collection[str],
    with_rare_categories: bool,
) -> Path:
    trained = trained_model(run, client, best)
    origin = origin_of(run, best, client)
    if isinstance(trained.module, Pretrained) and trained.module.is_custom:
        return _write_pretrained(folder, _merged(run, trained.module), trained.preparation, origin)
    if isinstance(trained.preparation.intake, Prompts) and isinstance(trained.module, LanguageModel):
        return _write_pretrained(folder, trained.module, trained.preparation, origin)
    files, described = standard_network(trained)
    if not described and isinstance(trained.module, Pretrained) and trained.preparation.scaling is None:
        return _write_pretrained(folder, trained.module, trained.preparation, origin)
    if not described and (prompted := PromptedExport.of(trained)):
        verify = partial(prompted.verify, folder)
        return _write_for_transformers(folder, prompted.module, prompted.files(), prompted.remark(), origin, verify)
    if not described:
        sources, described = source_of(run, Recorded.read(run).experiment({}), trained.preparation)
        _check_no_keys(sources, with_keys)
        files |= sources
    if not described:
        raise SettingError(f"{run}: torch.export cannot trace the model, so that it would not load without fedgen")
    return write_model(folder, trained, (files, described), origin, check_rare_categories(run, with_rare_categories))


def _check_no_keys(sources: Mapping[str, bytes], allowed: Collection[str]) -> None:
    """Refuse source files with a literal key or password, unless their paths or names are `allowed`."""
    for place, source in sources.items():
        file = Path(*Path(place).parts[1:])
        is_allowed = any(Path(name).name == file.name for name in allowed)
        if not is_allowed and (line := line_of_key(source)):
            raise SettingError(
                f"{file}, line {line}, has a key or a password, and the export would copy this file, as torch cannot "
                "trace the model; read the key from the environment and run again, or export the file anyway with "
                f"--with-keys {file}"
            )


def _merged(run: Path, module: Pretrained) -> Pretrained:
    """Convert the user's model to float32, and merge the adapters of peft into it."""
    if has_layer_from_package("bitsandbytes", module):
        raise SettingError(
            f"{run} has trained a quantised model, whose weights would round a merged adapter away; use --adapter"
        )
    if is_from_package("peft", module.float().model):
        module.model = module.model.merge_and_unload()
    return module


def origin_of(run: Path, best: bool, client: str | int | None) -> dict[str, Json]:
    """Return what the card says of the privacy, data, metrics and settings of a run's model."""
    result = Result.open(run)
    stored = StoredRun(run)
    privacy = model_guarantee(stored.privacy, of_client=client is not None)
    is_gossip = stored.setting("federation", "mode") == "gossip"
    metrics, where = (
        (_model_metrics(result, best, is_gossip), "") if client is None else _metrics_of(run, str(client), result)
    )
    origin: dict[str, Json] = {
        "client": client,
        "notice": NOTICE_OF_NOISE if privacy else NOTICE_OF_OWN if model_guarantee(stored.privacy) else NOTICE,
        "privacy": privacy or "none",
        **_origin(run, result, best),
        **({"classes": [*result.classes]} if result.classes else {}),
        "metrics": metrics,
    }
    if privacy:
        splits = Recorded.read(run).public_splits()
        origin |= public_origin(origin, splits)
        origin["metrics"] = {} if where else public_metrics(metrics, splits)
    return {**origin, "measured_on": where or measured_on(origin)} if origin["metrics"] else origin


def _write_pretrained(folder: Path, module: Pretrained, preparation: Preparation, origin: Mapping[str, Json]) -> Path:
    """Write a folder of transformers. It is for models that generate text, or that torch cannot trace."""
    tensors = {name: value.detach().clone().contiguous() for name, value in module.state_dict().items()}
    files = {WEIGHTS: save(tensors, {"format": "pt"}), **files_of(module, preparation)}
    files[PREPARATION] = (json.dumps(preparation.record(), indent=2) + "\n").encode()
    verify = partial(verify_pretrained, folder, module, preparation)
    return _write_for_transformers(folder, module, files, remark_on(module, preparation), origin, verify)


def _write_for_transformers(
    folder: Path,
    module: Pretrained | Prompted,
    files: Mapping[str, bytes],
    remark: str,
    origin: Mapping[str, Json],
    verify: Callable[[], None],
) -> Path:
    parameters = sum(each.numel() for each in module.parameters())
    usage = ["A fine-tuned model. It needs neither fedgen nor the training data.\n", remark]
    write_files(folder, files)
    described = {"network": {"transformers": type(module.model).__name__}, "parameters": parameters, **origin}
    write_card(folder, files, described, lambda card: page_of(card, usage, parameters, LIMIT))
    with verifying(folder):
        verify()
    return folder


def write_card(
    folder: Path, files: Mapping[str, bytes], described: Mapping[str, Any], readme: Callable[[Mapping[str, Any]], str]
) -> Path:
    """Complete a folder that has these files with its README and its card; return the folder."""
    card = {"format": FORMAT, "kind": KIND, "fedgen": __version__, **described, "files": digests_of(files)}
    write_files(folder, {README: readme(card).encode()})
    write_json(folder / CARD, card)
    return folder


def check_new_folder(folder: Path, names: Iterable[str] = EXPORT_FILES) -> None:
    """Refuse a path that is a file, or a folder with files that an export would overwrite."""
    if folder.exists() and not folder.is_dir():
        raise SettingError(f"--out {str(folder)!r} is a file; name a folder")
    if existing := [name for name in names if (folder / name).exists()]:
        raise SettingError(f"--out {str(folder)!r} already holds {', '.join(existing)}; name another folder")


def _reading_code(intake: InputReader) -> dict[str, bytes]:
    """Return {file: source} of the code with which model.py reads tables or image files."""
    if isinstance(intake, ImageInputReader):
        return excerpt("fedgen.data.vision.new_images", "new_images", ("numpy",))
    return excerpt(*intake.exported_code) if intake.exported_code else {}


def write_model(
    folder: Path,
    trained: TrainedModel,
    network: tuple[dict[str, bytes], dict[str, Json]],
    origin: Mapping[str, Json],
    schema: Mapping[str, Any],
) -> Path:
    """Write and verify a folder from the `network` (files, description), its `origin` and a table's `schema`."""
    # 1. Add the preprocessing, and the loaders that work without fedgen.
    files, described = network
    preparation = trained.preparation.record()
    files[PREPARATION] = (json.dumps(preparation, indent=2) + "\n").encode()
    files[CODE] = Path(__file__).with_name("standalone.py").read_bytes()
    files |= {f"{READING}/{name}": source for name, source in _reading_code(trained.preparation.intake).items()}
    files[MLFLOW] = model_of_mlflow(preparation).encode()
    files[MLFLOW_LOADER] = Path(__file__).with_name("mlflow_loader.py").read_bytes()

    # 2. Add the files that only some models have, with their remarks for the README.
    remark = remark_of(trained.preparation)
    if isinstance(trained.module, Pretrained):
        files |= files_of(trained.module, trained.preparation)
        remark += remark_on(trained.module, trained.preparation)
    else:
        files |= tokenizer_files(trained.preparation)
    prompted = PromptedExport.of(trained)
    if prompted:
        files |= prompted.files()
        remark += prompted.remark()

    # 3. The README is made from the card, so it is not among the files whose hashes the card has.
    card: dict[str, Json] = {
        "format": FORMAT,
        "kind": KIND,
        "fedgen": __version__,
        "network": described,
        "parameters": sum(each.numel() for each in trained.module.parameters()),
        **origin,
        "files": digests_of(files),
    }
    files[README] = readme_of(card, example_of(trained.preparation, schema), remark).encode()

    # 4. Write the folder, and check that what loads from it agrees with the trained model.
    write_files(folder, files)
    write_json(folder / CARD, card)
    with verifying(folder):
        verify_network(folder, trained)
        if isinstance(trained.module, Pretrained):
            verify_pretrained(folder, trained.module, trained.preparation)
        if prompted:
            prompted.verify(folder)
    return folder


def digests_of(files: Mapping[str, bytes]) -> dict[str, Json]:
    """Return the sizes and hashes of files, for a card."""
    return {name: {"bytes": len(data), "sha256": sha256(data).hexdigest()} for name, data in files.items()}


def training_of(experiment: Experiment, rounds: int, auto_rule: str = "", **details: Json) -> dict[str, Json]:
    """Return the card's description of a run and its settings."""
    settings = mask_settings(experiment.model_dump(mode="json", exclude_none=True))
    return {
        "name": experiment.experiment.name,
        "identity": experiment.identity,
        "method": experiment.training.method.name,
        "mode": experiment.federation.mode,
        "participants": experiment.data.clients,
        "rounds": rounds,
        **details,
        **({"auto_rule": auto_rule} if auto_rule else {}),
        "experiment": {name: value for name, value in settings.items() if name not in ("runtime", "tracking")},
    }


def standard_network(trained: TrainedModel) -> tuple[dict[str, bytes], dict[str, Json]]:
    """Return the files of a module, and what the card says of them: layers of torch, a program, or nothing."""
    example_data = trained.preparation.example_data.x
    layers = layers_of(trained.module, example_data)
    program = program_of(trained.module, example_data)
    tensors = {name: value.detach().clone().contiguous() for name, value in trained.module.state_dict().items()}
    files = {WEIGHTS: save(tensors, WeightsScaling.of(trained.preparation).metadata)}
    described: dict[str, Json] = {} if layers is None else {"layers": layers}
    if program is not None:
        files[PROGRAM], alone = program
        described |= {"program": PROGRAM, "torch": VERSION}
        if alone and layers is None:
            described["one_by_one"] = True
    return files, described


def _metrics_of(run: Path, client: str, result: Result) -> tuple[dict[str, Json], str]:
    """Return the metrics of a client's own model, and a sentence on their samples unless they are the usual ones.

    They are those of its local test set, or else those of a peer in the last round.
    """
    experiment = Recorded.read(run).experiment({})
    if (run / CLIENTS).exists() and not (experiment.federation.finetune_steps or experiment.training.personalise):
        lines = [*csv.DictReader((run / CLIENTS).read_text("utf-8").splitlines())]
        line = next((line for key in ("name", "client") for line in lines if line.get(key) == client), {})
        where = (
            f"Measured on the local test set of client {client}: {line.get('held_back')} samples held out from its own "
            "data. On the common test set, or on other clients' data, the model may be much worse."
        )
        return {name: float(cell) for name, cell in line.items() if name not in NO_METRICS and cell}, where
    has_metrics_of_peers = (  # a peer's metrics are those of its shared model, and not of a personal one
        experiment.federation.mode != "star"
        and registry.declared_class("method", experiment.training.method.name).personal is Method.personal
    )
    if not has_metrics_of_peers or not result.records:
        return {}, ""
    names = StoredRun(run).contents(PARTITION).get("owners", [])
    peer = names.index(client) if client in names else int(client)
    return {name: values[peer] for name, values in result.records[-1].peers.items() if values[peer] is not None}, ""


def _origin(run: Path, result: Result, best: bool) -> dict[str, Json]:
    recorded = Recorded.read(run)
    experiment = recorded.experiment({})
    data = {**recorded.environment["data"], "sha256": recorded.publishable_sha256(experiment, bool(result.privacy))}
    data = {key: value for key, value in data.items() if key not in ("remarks_sha256", ALL_SAMPLES, TEST_OF_CLIENTS)}
    rounds = result.best.round + 1 if best and result.best else result.rounds
    training = training_of(experiment, rounds, result.auto_rule, state=result.state, sha256=result.sha256)
    training["identity"] = recorded.environment["identity"]  # which cannot be computed without the custom code
    return {"data": data, "training": training}


def _model_metrics(result: Result, best: bool, is_gossip: bool) -> dict[str, Json]:
    """Return the metrics of the model that is exported. Those of the logs count only if they describe that model."""
    saved = result.best.saved_metrics if best and result.best else result.saved_metrics
    logged = result.best.metrics if best and result.best else result.metrics
    if saved is not None:
        metrics = saved if differing(saved, logged) else {**logged, **saved}
    elif is_gossip and (result.saved_metrics is None or differing(result.saved_metrics, result.metrics)):
        metrics = {}
    else:
        has_ended = bool(result.sha256)  # else the model is that of a checkpoint
        metrics = logged if best or (has_ended and all(record.evaluated for record in result.records[-1:])) else {}
    return {name: value for name, value in metrics.items() if value is not None}


def final_metrics(result: Result, best: bool) -> dict[str, Json]:
    metrics = result.best.metrics if best and result.best else result.metrics
    return {name: value for name, value in metrics.items() if value is not None}


@unavailable_as_setting_error()
def predict(
    run: str | Path | Result,
    data: Any,
    *,
    client: str | int | None = None,
    best: bool = False,
    skip: bool = False,
    max_new_tokens: int | None = None,
    encoding: str | None = None,
) -> Predictions:
    """Predict new samples with the model of a run or of an exported folder.

    A language model generates a text for each prompt.

    Args:
        run: A run folder, an exported folder or a `Result`.
        data: The samples, as a file, a folder or in memory (see `Result.predict`).
        client: The name or number of a client whose personalised model is used.
        best: Use the round with the best validation metric instead of the last one.
        skip: Leave unreadable samples without a prediction instead of raising an error.
        max_new_tokens: The maximum length of a generated text. Default: that of the data set.
        encoding: The encoding of a file without a byte order mark. Default: UTF-8, whatever the run has read.

    Returns:
        The predictions.

    Raises:
        SettingError: The model is missing, or a sample has a missing or unknown value. The message says where.
    """
    trained = open_model(run.folder if isinstance(run, Result) else Path(run), client, best)
    return trained.predict(data, skip, max_new_tokens, encoding)


def open_model(folder: Path, client: str | int | None = None, best: bool = False) -> TrainedModel:
    """Load the model of a run or an exported folder."""
    # A folder without a card is taken for a run.
    if not (folder / CARD).exists():
        return trained_model(folder, client, best, packed=True)

    # Refuse an export that cannot predict here, or whose files have changed.
    card = read_object(folder / CARD)
    if card.get("kind") != KIND:
        raise SettingError(f"{folder} holds a generator, which predicts nothing; `fedgen sample` draws from it")
    if card["format"] > FORMAT:
        raise SettingError(
            f"{folder / CARD} has format {card['format']}, from a later version of fedgen; this one reads {FORMAT}"
        )
    if client is not None or best:
        raise SettingError(f"{folder} holds one model; export that of another client or round from the run")
    if "adapter" in card["network"]:
        raise SettingError(f"{folder} holds only an adapter; predict with its run, or export that without --adapter")
    if "source" in card["network"]:
        raise SettingError(f"{folder} needs custom code, which fedgen does not execute; see its README.md")
    for name, entry in card["files"].items():
        if not (folder / name).is_file() or sha256((folder / name).read_bytes()).hexdigest() != entry["sha256"]:
            raise SettingError(f"{folder / name} is missing, or not the file of {CARD}; export the run again")

    preparation = Preparation.read(read_object(folder / PREPARATION), str(folder / PREPARATION))
    preparation = preparation.with_wrappers(get(card, "training.experiment.training.wrappers", ()))  # of older exports

    # A model of transformers that takes texts of any length is loaded by transformers, as is its tokenizer.
    targets, intake = preparation.targets, preparation.intake
    if (targets.kind == "tokens" or targets.text_form.task) and "config.json" in card["files"]:
        if isinstance(intake, Prompts | TokenInputReader) and intake.tokenizer:
            intake = replace(intake, tokenizer="transformers", parameters={"folder": str(folder)})
        saved = exported_language_model(str(folder), targets, preparation.shape)
        return TrainedModel(saved.eval(), replace(preparation, intake=intake), data_folder(None))

    # Any other model needs its traced program, which an export for transformers alone lacks.
    if "transformers" in card["network"]:
        raise SettingError(f"{folder} holds a model for transformers, as its README.md says; predict with its run")
    try:
        model = ExportedModel(folder)
    except RuntimeError as error:  # a program of another torch
        raise SettingError(str(error)) from error
    module = OneByOne(model.module) if model.one_by_one else model.module
    return TrainedModel(module, preparation, data_folder(None))


class OneByOne(nn.Module):
    """A program that takes one sample at a time, for several."""

    def __init__(self, program: nn.Module) -> None:
        super().__init__()
        self.program = program

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([self.program(one) for one in x.split(1)])
