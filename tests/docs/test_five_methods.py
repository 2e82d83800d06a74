"""The options of examples/five_methods, mostly with two rounds per stage. tests/journeys has its quick form."""

from html import escape, unescape
from types import SimpleNamespace

import numpy as np
import pytest
from five_methods_example import assert_attackers_are_weighted_down, example, results_in, run_script  # noqa: F401
from heads import ray_head
from PIL import Image

import fedgen

SHORT = {"federation.rounds": 2, "tracking.report": False}


def write_images(folder, classes, mode="RGB", size=(8, 8), count=120):
    """Write noisy images whose brightness gives their class."""
    random = np.random.default_rng(len(mode))
    for label, name in enumerate(classes):
        (folder / name).mkdir(parents=True)
        for number in range(count):
            pixels = random.integers(0, 100, (*size, 3), np.uint8) + np.uint8(60 * label)
            Image.fromarray(pixels).convert(mode).save(folder / name / f"{number}.png")
    return folder


CLASSES = "<b>cat", "dog $x$", "Käfer"


@pytest.fixture(scope="module")
def own_images(tmp_path_factory):
    """A serial run of the script on a colour and a grey folder: its directory, its arguments and its hashes."""
    home = tmp_path_factory.mktemp("own")
    day, night = write_images(home / "day", CLASSES), write_images(home / "night", CLASSES, "L", (9, 12))
    words = "--images", str(day), "--shifted", str(night), "--quick"
    words += "--set", "federation.rounds=2", "--set", "tracking.report=false"
    return home, words, run_script(home, *words, "--set", "runtime.backend=serial")


@pytest.mark.release
def test_a_ray_cluster_gives_the_same_hashes_and_a_page(own_images, tmp_path):
    _, words, alone = own_images
    # At Ray's default priority, its workers get almost no CPU time beside other tests.
    with ray_head(RAY_AUTH_MODE="disabled", RAY_worker_niceness="0") as address:
        assert run_script(tmp_path, *words, "--address", address) == alone
    out = tmp_path / "runs/five-methods"
    folders = [file.parent for file in out.glob("*/result.json")]
    assert {fedgen.Result.open(folder).sha256 for folder in folders if "baseline" not in folder.name} == set(alone)
    assert all(address in (folder / "resolved.toml").read_text() for folder in folders)
    assert 'src="figure.png"' in (out / "index.html").read_text()
    assert (out / "figure.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.release
def test_the_full_run_beats_its_baselines(example, tmp_path):
    run_script(tmp_path)
    results = results_in(tmp_path)
    classifier, adapted = results["classifier"], results["adaptation"]
    assert classifier.metrics["accuracy"] > max(0.87, results["classifier-baseline"].metrics["accuracy"])
    assert adapted.metrics["accuracy"] > adapted.initial_metrics["accuracy"] + 0.1
    assert_attackers_are_weighted_down(example("figures"), results["generator"], classifier, adapted)


@pytest.mark.release
def test_the_plot_counts_the_bytes_of_training_and_sharing_the_generator(example, own_images):
    results = results_in(own_images[0])
    generator, classifier = results["generator"], results["classifier"]
    figure = example("figures").draw_figure(
        generator, classifier, results["classifier-baseline"], results["adaptation"]
    )
    with_generator, baseline = (line.get_xdata()[-1] for line in figure.axes[0].lines)

    peers, neighbours, rounds = 10, 8, 2
    parameters = 8 * (3 * 9 + 1) + 16 * (8 * 9 + 1) + 64 * (16 * 4 + 1) + len(CLASSES) * (64 + 1)
    assert baseline == rounds * neighbours * 4 * parameters
    assert [record.round for record in generator.records] == [-1, 0, 1]  # -1 pools the class statistics
    training = sum(record.bytes.up for record in generator.records) / peers
    download = (classifier.records[0].bytes.down - classifier.records[0].bytes.up) / peers
    assert min(training, download) > 0
    assert with_generator == pytest.approx(training + download + baseline)


@pytest.mark.ci
@pytest.mark.parametrize("quick", [False, True])
def test_every_variant_is_a_different_valid_experiment(example, quick):
    stages, identities = example("stages"), set()
    variants = example("leave_out").VARIANTS.values()
    for variant in variants:
        files = (stages.GENERATOR, stages.CLASSIFIER, variant.last_file)
        changes = zip(files, (variant.generator, variant.classifier, variant.adaptation), strict=True)
        experiments = [
            fedgen.load_experiment(file, stages.merge_changes(stages.QUICK[file] if quick else {}, each))
            for file, each in changes
            if each is not None
        ]
        identities.add(tuple((each.identity, each.federation.rounds) for each in experiments))
    assert len(identities) == len(variants)


@pytest.mark.release
def test_a_variant_is_tuned_on_validation_data_and_gets_a_row(example, tmp_path, monkeypatch):
    leave_out = example("leave_out")
    monkeypatch.setattr(leave_out, "SEEDS", (0, 1))
    monkeypatch.setattr(leave_out, "FACTORS", (1e-6, 1))
    stages = example("stages").Stages(tmp_path, ({}, {}), {**SHORT, "runtime.backend": "serial"}, quick=True)
    runs = leave_out.run_variant(stages, leave_out.VARIANTS["without FedSyn: GGEUR's Gaussians"])

    classifiers = {folder: fedgen.load_experiment(folder / "resolved.toml") for folder in tmp_path.glob("classifier-*")}
    tried = [fedgen.Result.open(folder) for folder, each in classifiers.items() if each.experiment.seed == 0]
    assert len(tried) == 2
    assert runs[0][0].metrics["validation_accuracy"] == max(each.metrics["validation_accuracy"] for each in tried)
    assert len({classifiers[classifier.folder].training.optimizer.params["lr"] for classifier, _ in runs}) == 1

    mean = 50 * sum(adapted.metrics["accuracy"] for _, adapted in runs)
    ((title, _, _, after, _),) = example("page").variant_rows({"a row": runs})
    assert (title, after.split()[0]) == ("a row", f"{mean:.1f}")


def test_tuning_chooses_by_validation_accuracy(example):
    accuracies = {0.15: (0.5, 0.9), 0.3: (0.6, 0.8), 0.6: (0.7, 0.1)}

    def stage(changes):
        validation, test = accuracies[changes["training.optimizer.lr"]]
        return SimpleNamespace(metrics={"validation_accuracy": validation, "accuracy": test})

    assert example("leave_out").tune(stage, example("stages").CLASSIFIER, {}) == {"training.optimizer.lr": 0.6}


@pytest.mark.release
def test_another_file_adapts_on_the_data_of_stage_3_and_its_bytes_are_counted(example, tmp_path):
    stages = example("stages")
    runs = stages.Stages(tmp_path, ({}, {}), {**SHORT, "data.clients": 10, "runtime.backend": "serial"})
    classifier = runs.classifier(None, {})
    parameters = 8 * (9 + 1) + 16 * (8 * 9 + 1) + 64 * (16 * 4 + 1) + 10 * (64 + 1)
    assert example("figures").sent(classifier).tolist() == [n * 8 * 4 * parameters for n in (1, 2)]  # 8 neighbours

    adapted = runs.adaptation(classifier, {"data.synthetic": {}}, stages.CLASSIFIER)
    dataset = example("figures").settings_of(adapted).data.dataset
    assert dataset.params == {"domain": "slanted", "images": 1600}


@pytest.mark.release
def test_colour_and_grey_folders_of_two_sizes_give_a_page_with_baselines_weights_and_warnings(example, own_images):
    home, *_ = own_images
    out = home / "runs/five-methods"
    results = results_in(home)
    page = (out / "index.html").read_text("utf-8")
    rows = {
        "generated samples": results["generator"].metrics["tstr_knn_accuracy"],
        "baseline: own samples only": results["classifier-baseline"].metrics["accuracy"],
        "baseline: the classifier of stage 2": results["adaptation"].initial_metrics["accuracy"],
        "after adaptation": results["adaptation"].metrics["accuracy"],
    }
    assert all(f"<td>{name}</td><td>{100 * value:.1f} %" in page for name, value in rows.items())
    assert all(f"<td>{escape(name)}</td>" in page for name in CLASSES)
    assert page.count("data:image/png") == len(CLASSES)  # generated images, and none of the user's
    honest = np.mean([record.aggregation["honest"] for record in results["classifier"].records])
    assert f"mean weight of {honest:.2f}" in page
    assert all(each.message[1:] in unescape(page) for each in results.values())

    domains = example("domains").own_domains(home / "day", home / "night")
    stages = example("stages").Stages(out, domains, SHORT, quick=True)
    assert stages.adaptation(results["classifier"], {}).folder == results["adaptation"].folder
    original = (image := home / "night/Käfer/0.png").read_bytes()
    Image.new("L", (12, 9)).save(image)
    assert stages.adaptation(results["classifier"], {}).folder != results["adaptation"].folder
    image.write_bytes(original)


@pytest.mark.ci
@pytest.mark.release(unless=["ab--0-night is no folder"])
@pytest.mark.parametrize(
    ("classes", "shifted_classes", "count", "message"),
    [
        ("ab", "ac", 120, "night lacks 'b'"),
        ("a", "a", 240, "only one class"),
        ("ab", "ab", 9, "3-adaptation.toml: data.clients = 16 .* 'night'"),
        ("ab", "", 0, "night is no folder"),
    ],
)
def test_folders_that_cannot_work_are_refused_before_training(
    example, tmp_path, classes, shifted_classes, count, message
):
    folders = write_images(tmp_path / "day", classes, count=240 // len(classes)), tmp_path / "night"
    write_images(folders[1], shifted_classes, count=count)
    with pytest.raises(fedgen.SettingError, match=message):
        example("stages").Stages(tmp_path / "out", example("domains").own_domains(*folders), {}).check()
    assert not (tmp_path / "out").exists()


def test_a_later_change_replaces_the_keys_below_it(example):
    inputs = {"data.dataset.domain": "mnist", "data.datasets": 1, "model.weights": "a"}
    merged = example("stages").merge_changes(inputs, {"data.dataset": "digits"}, {"model.weights": "b"})
    assert merged == {"data.datasets": 1, "data.dataset": "digits", "model.weights": "b"}


def test_the_built_in_domains_have_all_classes_and_share_no_training_image(example, tmp_path, monkeypatch):
    domain = example("domains").Domain
    monkeypatch.setattr(domain, "transform", lambda self, x: x)
    upright, slanted = (domain(domain=name).load(tmp_path) for name in ("upright", "slanted"))
    assert len(upright.y.unique()) == len(slanted.y.unique()) == 10
    assert {x.numpy().tobytes() for x in upright.x}.isdisjoint(x.numpy().tobytes() for x in slanted.x)
