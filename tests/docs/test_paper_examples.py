"""The files of examples/papers are valid, build the models of their papers, and can run on small stand-in data."""

import json
import re
import shlex
import tomllib

import numpy as np
import pytest
from paths import ROOT
from saved_models import TEXTS, save_models
from torch.nn.utils import parameters_to_vector

import fedgen
from fedgen.server.cli import parser
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.study.planning.overrides import override_sweep
from fedgen.server.study.planning.plan import plan_runs
from fedgen.server.study.planning.sweep_settings import parse_sweep
from fedgen.server.study.runner import StudyOptions
from fedgen.server.study.sweep import run_sweep
from fedgen.settings.parsing import experiment_of, parse_values, set_in

PAPERS = ROOT / "examples" / "papers"


@pytest.fixture(autouse=True)
def beside_the_files(monkeypatch):
    monkeypatch.syspath_prepend(PAPERS)


def images(folder, shape, count=300):
    x = np.random.default_rng(0).integers(0, 256, (count, *shape), np.uint8)
    np.savez(folder / "images.npz", x_train=x, y_train=np.arange(count) % 10)
    return {"name": "images", "path": "images.npz"}


def texts(folder):
    (folder / "questions.jsonl").write_text("\n".join(json.dumps({"question": text}) for text in TEXTS * 40))
    files = {f"data.dataset.{part}": "questions.jsonl" for part in ("train", "test")}
    return {**files, "data.dataset.text": "question", "data.dataset.length": 8}


def two_rounds(file, folder, changes):
    small = {"training.device": "cpu", "runtime.backend": "serial", "runtime.data_dir": str(folder)}
    experiment = fedgen.load_experiment(file, {"federation.rounds": 2, "tracking.report": False, **small, **changes})
    result = fedgen.run(experiment, folder / "run")
    assert result.state == "completed", result.message
    assert not any(record.clients.failed for record in result.records)
    return result


def checked(name, folder, changes):
    """Make all checks of a new run, which include a trial step of the model, and return the federation."""
    small = {"training.device": "cpu", "runtime.backend": "serial", "runtime.data_dir": str(folder)}
    tables = tables_of(name)
    if tables.pop("sweep", None):
        return check_federation(experiment_of(tables, name, cases_of(name)[0].point | small | changes), begins=True)
    return check_federation(fedgen.load_experiment(PAPERS / f"{name}.toml", small | changes), begins=True)


MODELS = {
    "fedavg-mnist": ((28, 28), 199_210),
    "niid-bench": ((32, 32, 3), 62_006),
    "cifar-resnet": ((32, 32, 3), 78_042),
    "cifar-resnet-attacked": ((32, 32, 3), 78_042),
    "flag": ((8, 8, 3), 11_181_642),
    "variance-correction": ((28, 28), 431_080),
}
"""File -> the shape of its images, and the number of parameters of the paper's model."""


STUDIES = ("fedsyn", "flag", "ggeur", "one-byte-spsa", "variance-correction")


def test_every_paper_has_a_test():
    small = {f"{name}-small" for name in STUDIES}
    assert {file.stem for file in PAPERS.glob("*.toml")} == {*MODELS, *STUDIES, *small}


def tables_of(name):
    return tomllib.loads((PAPERS / f"{name}.toml").read_text())


def cases_of(name):
    """Validate the runs of one seed."""
    tables = tables_of(name)
    return plan_runs(tables, parse_sweep(tables.pop("sweep") | {"seeds": 1}, name), name)


@pytest.mark.ci
@pytest.mark.release(unless=["one-byte-spsa"])
@pytest.mark.parametrize("name", STUDIES)
def test_all_cases_are_valid_and_the_small_study_has_the_rows_of_the_full_one(name):
    full, small = (
        {
            (label, run.experiment.aggregation.rule.name)
            for run in cases_of(file)
            for label in (run.experiment.experiment.label, *run.other_labels)
        }
        for file in (name, f"{name}-small")
    )
    assert small == full


@pytest.mark.ci
@pytest.mark.release(unless=["fedsyn", "one-byte-spsa"])
@pytest.mark.parametrize("name", STUDIES)
def test_the_header_has_the_number_of_runs_and_a_command_for_one_row(name):
    text, tables = (PAPERS / f"{name}.toml").read_text(), tables_of(name)
    assert f"Its {len(cases_of(name)) * tables['sweep']['seeds']} runs take an estimated" in text
    [command] = re.findall(r"fedgen (sweep .* --set .*)", text)
    tables = override_sweep(tables, dict(map(parse_values, parser().parse_args(shlex.split(command)).set)), seeds=1)
    runs = plan_runs(tables, parse_sweep(tables.pop("sweep"), name), name)
    assert len({(run.experiment.experiment.label, run.experiment.aggregation.rule.name) for run in runs}) == 1


@pytest.mark.release
def test_a_client_alone_has_two_classes_of_the_subset(tmp_path):
    subset = {"name": "subset:Subset", "dataset": images(tmp_path, (28, 28)), "train": 200}
    alone = {"name": "one_client:OneClient", "number": 3}
    federation = checked("fedsyn-small", tmp_path, {"data.dataset": subset, "data.clients": 1, "data.partition": alone})
    [shard] = federation.shards
    assert len(federation.dataset.y) == 200
    assert len(federation.dataset.y[shard].unique()) == 2


def one_case(name, folder, settings, **sweep):
    """Run the first case of a study with these settings, which replace what varies, and return its table."""
    tables = tables_of(name)
    shown = {key: value for key, value in tables.pop("sweep").items() if key in ("metrics", "against", "target")}
    small = {"training.device": "cpu", "runtime.backend": "serial", "runtime.data_dir": str(folder)}
    for key, value in {**cases_of(name)[0].point, "federation.rounds": 2, **small, **settings}.items():
        set_in(tables, key, value)
    study = run_sweep({**tables, "sweep": shown | sweep}, name, folder / "study", StudyOptions(1, [str(PAPERS)]))
    assert study.state in ("completed", "degraded"), [run.message for run in study.planned]
    [row] = study.table().rows
    return {metric: estimate.mean for metric, estimate in row.estimates.items()}


@pytest.mark.ci
@pytest.mark.release(unless=["fedavg-mnist"])
@pytest.mark.parametrize("name", MODELS)
def test_the_model_has_the_size_of_the_papers(name, tmp_path):
    shape, size = MODELS[name]
    assert checked(name, tmp_path, {"data.dataset": images(tmp_path, shape)}).learner.model.parameters.size == size


def test_the_attacked_resnet_has_the_data_of_its_weights_with_every_seed():
    trained = fedgen.load_experiment(PAPERS / "cifar-resnet.toml")
    attacked = fedgen.load_experiment(PAPERS / "cifar-resnet-attacked.toml", {"experiment.seed": 2})
    assert attacked.data == trained.replace(data={"split_seed": trained.experiment.seed}).data


@pytest.mark.ci
@pytest.mark.usefixtures("empty_pdfs")
def test_flag_takes_the_steps_of_the_authors_code(tmp_path):
    """Their step has the length of the rate times at most n / m, whatever the size of the gradients."""
    settings = {"data.dataset": images(tmp_path, (8, 8, 3)), "model": {"name": "logistic"}, "federation.rounds": 1}
    one_case("flag", tmp_path, settings | {"federation.server_optimizer.weight_decay": 0.0})
    [folder] = (tmp_path / "study" / "runs").iterdir()
    federation = check_federation(fedgen.load_experiment(folder / "resolved.toml"))
    before = federation.learner.model.initial(federation.streams, 0)
    after = parameters_to_vector(fedgen.Result.open(folder).model().parameters()).detach()
    assert 0.2 * 0.3 < (after - before).norm() < 0.2 * 15 / 8
    assert (after - before).mean() < 0  # uniform noise is a gradient, so the weights fall


@pytest.mark.release
@pytest.mark.usefixtures("empty_pdfs")
def test_variance_correction_reports_the_ticks_to_its_target(tmp_path):
    settings = {"data.dataset": images(tmp_path, (28, 28), 100), "data.clients": 10, "federation.rounds": 14}
    found = one_case("variance-correction", tmp_path, settings | {"model.filters": [2, 2], "model.hidden": 4}, target=0)
    assert found["simulated_seconds_to_target"] == 14


@pytest.mark.release
@pytest.mark.needs("hub")
@pytest.mark.usefixtures("empty_pdfs")
def test_ggeur_trains_a_head_on_embeddings(tmp_path):
    pytest.importorskip("transformers")
    encoder = str(save_models(tmp_path) / "vit")
    settings = {"data.dataset.dataset": images(tmp_path, (12, 12, 3)), "data.dataset.encoder": encoder}
    found = one_case(
        "ggeur", tmp_path, settings | {"training.epochs": 1, "federation.rounds": 1}, metrics=["upload_MB"]
    )
    head_bytes = 10 * (8 + 1) * 4
    assert found["upload_MB"] > 2 * 10 * head_bytes / 1e6  # the class statistics are larger than the head


@pytest.mark.release
@pytest.mark.needs("hub")
@pytest.mark.usefixtures("empty_pdfs")
def test_one_byte_spsa_sends_one_byte_per_direction(tmp_path):
    pytest.importorskip("transformers")
    files = dict.fromkeys(("train", "test"), "texts.csv")
    settings = {
        "data": {
            "dataset": {"name": "tokenised", **files, "label": "two", "length": 8},
            "clients": 2,
            "partition": "iid",
        },
        "model": {"name": str(save_models(tmp_path) / "gpt"), "prompt": "{text} the {gap}", "words": ["cat", "dog"]},
    }
    found = one_case("one-byte-spsa", tmp_path, settings)
    assert found["upload_MB"] == pytest.approx(2 * 2 * 30 / 1e6)
    assert found["memory_MB"] > 0


@pytest.mark.release
@pytest.mark.usefixtures("empty_pdfs")
def test_fedsyn_reports_tstr_and_the_membership_audit(tmp_path):
    networks = {"name": "dcgan32", "generator_channels": [8, 4, 4], "discriminator_channels": [8, 4, 4], "hidden": 8}
    settings = {"data.dataset": images(tmp_path, (32, 32, 3)), "model.networks": networks, "training.steps": 1}
    metrics = ["tstr_knn_accuracy", "membership_auc"]
    found = one_case("fedsyn", tmp_path, settings | {"training.method.classifiers": ["knn"]}, metrics=metrics)
    assert list(found) == metrics
    assert 0.25 < found["membership_auc"] < 0.75


@pytest.mark.release
def test_diloco(tmp_path):
    changes = {**texts(tmp_path), "model.width": 16, "training.steps": 10}
    changes["data.dataset.parameters"] = {"files": ["questions.jsonl:question"]}
    first, second = two_rounds(ROOT / "examples/diloco.toml", tmp_path, changes).records
    assert second.metrics["perplexity"] < first.metrics["perplexity"]


@pytest.mark.release
def test_lenet_trains_as_with_the_reference_engine(tmp_path):
    losses = []
    for engine in ("auto", "reference"):
        (folder := tmp_path / engine).mkdir()
        changes = {"data.dataset": images(folder, (16, 16, 3)), "training.epochs": 1, "training.engine": engine}
        losses.append(two_rounds(PAPERS / "niid-bench.toml", folder, changes).metrics["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
