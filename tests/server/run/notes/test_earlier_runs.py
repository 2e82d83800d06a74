"""What a run takes from an earlier one is checked against its data: classes, range of values and held-out samples."""

import json
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

import fedgen
from fedgen import SettingError
from fedgen.federation import Federation
from fedgen.server.cli import main
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.run.notes.earlier_run_checks import problems_with_earlier_runs

pytestmark = pytest.mark.usefixtures("brief_features")

NAMES = np.array(["cat", "dog", "owl", "pig"])
Y = np.arange(200) % 4
X = np.random.default_rng(0).random((4, 1, 6, 6), np.float32)[Y] * 0.8
X += np.random.default_rng(1).random(X.shape, np.float32) * 0.2
GAN = {"name": "gan", "networks": {"name": "gaussian_residual", "channels": 2}, "latent": 4}
FEDSYN = {"method": {"name": "fedsyn", "classifiers": ["knn"], "judged": 20}}


def images(path, x=X, names=NAMES, **keys):
    np.savez(path, x_train=x, y_train=names[Y[: len(x)]])
    return {"name": "images", "path": str(path), **keys}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("earlier")


@pytest.fixture(scope="module")
def data(folder):
    return {"dataset": images(folder / "images.npz"), "clients": 4}


@pytest.fixture(scope="module")
def generator(tiny, folder, data):
    return fedgen.run(tiny(data=data, model=GAN, training=FEDSYN), folder / "generator").folder


@pytest.fixture(scope="module")
def classifier(tiny, folder, data):
    return fedgen.run(tiny(data=data), folder / "classifier").folder


@pytest.fixture(params=["generator", "weights"])
def messages(request, tiny, data, generator, classifier):
    """messages(folder, seed, **data) -> what is said about an earlier run, which supplies a generator or weights."""

    def check(earlier=None, seed=3, **changes):
        tables = {"experiment": {"seed": seed}, "data": data | changes}
        if request.param == "generator":
            tables["data"]["synthetic"] = {"generator": str(earlier or generator), "samples": 40}
        else:
            tables["model"] = {"weights": str(earlier or classifier)}
        return " | ".join(problem.message for problem in problems_with_earlier_runs(Federation(tiny(**tables))))

    check.run = generator if request.param == "generator" else classifier
    return check


@pytest.mark.ci
def test_the_same_split_and_other_samples_get_no_note(messages, tmp_path):
    assert messages() == messages(seed=4, split_seed=3) == ""
    assert messages(dataset=images(tmp_path / "others.npz", X * np.float32(0.999))) == ""


@pytest.mark.ci
def test_validation_samples_that_an_earlier_run_trained_on_are_reported(messages, tiny, data):
    earlier, now = (Federation(tiny(data=data, experiment={"seed": seed})) for seed in (3, 4))
    shared = len({*earlier.training_indices.tolist()} & {*now.validation_indices.tolist()})
    assert f"trained on {shared} of this run's 16 validation samples" in messages(seed=4, split_seed=4)
    assert "data.split_seed = 3" in messages(seed=4, split_seed=4)
    assert (messages(seed=4) == "") == (messages.run.name == "classifier")  # weights pass on their split
    assert "local test samples" in messages(client_test=0.2)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("standardise", [False, True])
def test_test_samples_are_found_in_a_reordered_copy_of_the_data(standardise, messages, tiny, data, tmp_path):
    changes = {"dataset": images(tmp_path / "copy.npz", X[::-1], test=0.4), "standardise": standardise}
    earlier, now = Federation(tiny(data=data)), Federation(tiny(data=data | changes | {"standardise": False}))
    seen = {sample.tobytes() for sample in earlier.dataset.x[earlier.training_indices].numpy()}
    shared = sum(sample.tobytes() in seen for sample in now.dataset.test_x.numpy())
    assert f"trained on {shared} of this run's 80 test samples" in messages(**changes)


@pytest.mark.ci
def test_only_a_generator_is_refused_for_test_samples(tiny, data, generator, classifier, run_in):
    larger_test = data | {"dataset": data["dataset"] | {"test": 0.4}}
    with pytest.raises(SettingError, match=r"data.synthetic.generator.*of this run's 80 test samples"):
        run_in(tiny(data=larger_test | {"synthetic": {"generator": str(generator), "samples": 40}}))
    result = run_in(tiny(data=larger_test, model={"weights": str(classifier)}))
    assert "of this run's 80 test samples" in (result.folder / "events.jsonl").read_text()


@pytest.mark.ci
def test_a_leak_is_followed_through_a_chain_of_runs(tiny, data, classifier, run_in, tmp_path):
    others = data | {"dataset": images(tmp_path / "others.npz", X * np.float32(0.999))}
    middle = run_in(tiny(data=others, model={"weights": str(classifier)}))
    last = Federation(tiny(data=data, experiment={"seed": 4}, model={"weights": str(middle.folder)}))
    (problem,) = problems_with_earlier_runs(last)
    assert "the run behind its model.weights" in problem.message
    assert "validation samples" in problem.message


@pytest.mark.ci
def test_rows_that_tables_share_by_coincidence_do_not_refuse_a_generator(tiny, run_in, tmp_path):
    def few_values(name, seed):
        x = np.random.default_rng(seed).integers(0, 2, (200, 8)).astype(np.float32)
        np.savez(tmp_path / name, x_train=x, y_train=Y)
        return {"dataset": {"name": "features", "path": str(tmp_path / name)}, "clients": 4}

    model = GAN | {"networks": {"name": "mlp", "hidden": [4]}}
    earlier = run_in(tiny(data=few_values("a.npz", 0), model=model, training=FEDSYN))
    synthetic = {"synthetic": {"generator": str(earlier.folder), "samples": 40}}
    problems = problems_with_earlier_runs(Federation(tiny(data=few_values("b.npz", 1) | synthetic)))
    assert any("test samples" in problem.message for problem in problems)
    assert not any(problem.refuses for problem in problems)


@pytest.mark.ci
def test_embeddings_are_recognised_under_another_factor(tiny, run_in, tmp_path):
    np.savez(tmp_path / "embeddings.npz", x_train=X.reshape(200, -1), y_train=Y)
    dataset = {"name": "features", "path": str(tmp_path / "embeddings.npz"), "norm": 3.0}
    earlier = run_in(tiny(data={"dataset": dataset, "clients": 4}))
    now = tiny(data={"dataset": dataset | {"test": 0.4}, "clients": 4}, model={"weights": str(earlier.folder)})
    assert "test samples" in problems_with_earlier_runs(Federation(now))[0].message


@pytest.mark.ci
def test_an_export_is_checked_like_its_run(messages, tmp_path):
    exported = fedgen.export(messages.run, tmp_path / "exported")
    assert messages(exported) == ""
    assert "validation samples" in messages(exported, seed=4, split_seed=4)


@pytest.mark.ci
def test_data_that_cannot_be_read_again_are_a_note(messages, tmp_path):
    copy = shutil.copytree(messages.run, tmp_path / "copy")
    environment = json.loads((copy / "environment.json").read_text())
    environment["data"]["sha256"] = "0" * 64
    (copy / "environment.json").write_text(json.dumps(environment))
    assert "data have changed" in messages(copy)


@pytest.mark.ci
def test_renamed_classes_are_named(messages, tmp_path):
    renamed = images(tmp_path / "renamed.npz", names=np.array(["Cat", "Dog", "owl", "pig"]))
    assert "'Cat', 'Dog'" in messages(dataset=renamed)


@pytest.mark.ci
def test_real_samples_of_a_class_without_generated_ones_stay(tiny, generator, tmp_path):
    data = {"dataset": images(tmp_path / "renamed.npz", names=np.array(["Cat", "Dog", "owl", "pig"])), "clients": 4}
    synthetic = {"synthetic": {"generator": str(generator), "samples": 40, "share": 1.0}}
    plain, mixed = (
        Federation(tiny(data=each)).block(torch.arange(4), torch.zeros(1), {}, 0) for each in (data, data | synthetic)
    )
    is_replaced = (plain.x != mixed.x).flatten(2).any(2)
    assert torch.equal(is_replaced, plain.mask & (plain.y >= 2))


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("x", [255 * X, 2 * X - 1])
def test_other_units_are_named(x, messages, tmp_path):
    assert "in the range" in messages(dataset=images(tmp_path / "units.npz", x))


@pytest.mark.ci
def test_weights_need_the_preprocessing_of_their_run(tiny, data, classifier, tmp_path):
    def notes(model=(), **tables):
        federation = Federation(tiny(**{"data": data, **tables}, model={"weights": str(classifier), **dict(model)}))
        return " ".join(problem.message for problem in problems_with_earlier_runs(federation))

    # The first layer is rewritten for another scaling, except in a run of an earlier version.
    earlier = shutil.copytree(classifier, tmp_path / "earlier")
    save_file(load_file(classifier / "model.safetensors"), earlier / "model.safetensors")
    assert "data.standardise" not in notes(data=data | {"standardise": True})
    frozen = {"weights": str(earlier), "trained": "head"}
    assert "data.standardise" not in notes(frozen, data=data | {"standardise": True})
    assert "data.standardise" in notes(frozen | {"weights_reading": 0}, data=data | {"standardise": True})
    assert "unit length" in notes(training={"wrappers": [{"name": "ggeur", "normalise": True, "start": "none"}]})


@pytest.mark.ci
def test_the_head_of_ggeur_says_that_it_replaces_weights(tiny, data, classifier, run_in):
    result = run_in(tiny(data=data, model={"weights": str(classifier)}, training={"wrappers": ["ggeur"]}))
    assert "the closed-form head replaces these weights" in (result.folder / "events.jsonl").read_text()


@pytest.mark.release
def test_a_stress_test_of_a_run_keeps_its_split_and_its_weights(tiny, data, run_in, tmp_path):
    earlier = run_in(tiny(data=data | {"clients": 8}, training={"wrappers": ["ggeur"]}, federation={"cohort": 8}))
    fedgen.stress(earlier.folder, attacks=["none"], seeds=[5], out=tmp_path / "stress", runs_at_once=1)
    for run in fedgen.Study.open(tmp_path / "stress").runs:
        assert "model.weights" not in (run.folder / "events.jsonl").read_text()
        initial = fedgen.Result.open(run.folder).initial_metrics
        assert initial["validation_loss"] == pytest.approx(earlier.metrics["validation_loss"])


@pytest.mark.ci
def test_a_split_seed_fixes_the_data_split_and_nothing_else(tiny):
    def build(seed, split_seed=None):
        data = {"partition": "dirichlet", "client_test": 0.2, "feature_skew": "noise", "split_seed": split_seed}
        return Federation(tiny(experiment={"seed": seed}, data=data))

    first, kept, other = build(3), build(4, 3), build(4)
    assert kept.dataset.sha256 == first.dataset.sha256 != other.dataset.sha256
    for name in ("shards", "client_tests"):
        assert all(map(torch.equal, getattr(kept, name), getattr(first, name), strict=True))
    assert torch.equal(kept.validation_indices, first.validation_indices)
    assert torch.equal(kept.method.initial_state(0)["model"], other.method.initial_state(0)["model"])
    assert build(3, 3).experiment.identity == first.experiment.identity
    assert kept.experiment.identity != other.experiment.identity


@pytest.mark.ci
def test_an_unconditional_generator_gives_only_unlabelled_samples(tiny, data, run_in, tmp_path, capsys):
    model = GAN | {"networks": {"name": "mlp", "hidden": [4]}, "objective": "unconditional"}
    result = run_in(tiny(data=data, model=model, training=FEDSYN))
    assert "training ignores the labels" in (result.folder / "events.jsonl").read_text()
    for labels in ("cat", "balanced"):
        with pytest.raises(SettingError, match="unconditional"):
            fedgen.sample(result, 4, labels)
    with pytest.raises(SettingError, match=r"data.synthetic.generator.*unconditional"):
        check_federation(tiny(data=data | {"synthetic": {"generator": str(result.folder)}}), begins=True)
    assert main(["sample", str(result.folder), "--n", "8", "--out", str(tmp_path / "images")]) == 0
    assert "unconditional" in capsys.readouterr().out
    assert [folder.name for folder in (tmp_path / "images").iterdir()] == ["unlabelled"]


@pytest.mark.ci
@pytest.mark.parametrize("name", ["images", "images.npz"])
def test_samples_load_as_a_data_set(name, tiny, generator, tmp_path):
    assert main(["sample", str(generator), "--n", "40", "--balanced", "--out", str(tmp_path / name)]) == 0
    dataset = Federation(tiny(data={"dataset": {"name": "images", "path": str(tmp_path / name)}})).dataset
    assert (dataset.classes, dataset.remarks) == (tuple(NAMES), ())
    drawn = fedgen.sample(generator, 40, "balanced")
    x, y = torch.cat([dataset.x, dataset.test_x]), torch.cat([dataset.y, dataset.test_y])
    distances, nearest = torch.cdist(x.flatten(1), torch.from_numpy(drawn.x).flatten(1), p=torch.inf).min(1)
    assert sorted(nearest.tolist()) == [*range(40)]
    assert distances.max() <= 0.51 / 255
    assert (drawn.y[nearest] == y.numpy()).all()
    assert main(["sample", str(generator), "--n", "4", "--out", str(tmp_path / name)]) == 2


@pytest.mark.ci
def test_a_loaded_experiment_finds_the_modules_and_data_beside_its_file(tmp_path):
    (tmp_path / "beside_it.py").write_text("def rule(updates, f):\n    return updates.mean(0)\n")
    images(tmp_path / "beside.npz")
    (tmp_path / "experiment.toml").write_text(
        'data = { dataset = { name = "images", path = "beside.npz" }, clients = 4 }\n'
        'aggregation.rule = "beside_it:rule"\nruntime.backend = "serial"\ntracking.report = false\n'
    )
    experiment = fedgen.load_experiment(tmp_path / "experiment.toml").replace(federation={"rounds": 1})
    result = fedgen.run(experiment, tmp_path / "run")
    assert json.loads((result.folder / "environment.json").read_text())["search_path"] == [str(tmp_path)]


@pytest.mark.release
@pytest.mark.parametrize(("networks", "is_advised"), [("mlp", True), (GAN["networks"], False)])
def test_a_generator_that_lost_to_the_gaussian_is_a_warning(networks, is_advised, tiny, data, tmp_path, caplog):
    result = fedgen.run(tiny(data=data, model=GAN | {"networks": networks}, training=FEDSYN), tmp_path / "run")
    stored = result.to_json()
    stored["metrics"]["tstr_knn_accuracy"] = 0.3
    (result.folder / "result.json").write_text(json.dumps(stored))
    caplog.clear()
    fedgen.check(tiny(data=data | {"synthetic": {"generator": str(result.folder), "samples": 40}}))
    (warning,) = [message for message in caplog.messages if "loses to one Gaussian" in message]
    assert ('model.networks = "gaussian_residual"' in warning) == is_advised
