"""`fedgen audit`: what it says of runs with and without noise, of tables and of images, and what it refuses."""

import importlib
import json
import re
from collections.abc import Callable
from math import inf, nan
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from paths import ROOT

import fedgen
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.plugins.tables.audit.audit import refit_mixture
from fedgen.plugins.tables.audit.counts import CountsRelease, NoiseLevels
from fedgen.plugins.tables.audit.findings import AttackFinding, CanaryResult, Guessed, copies, of_membership, of_secret
from fedgen.plugins.tables.audit.groups import Groups, People, match_class_shares
from fedgen.plugins.tables.audit.page import render
from fedgen.plugins.tables.audit.record import Audit, Released
from fedgen.server.cli import main
from fedgen.server.samples.trained import GeneratedSamples
from fedgen.settings.experiment import Experiment
from fedgen.tracking.result import Result

pytestmark = pytest.mark.usefixtures("brief_features")

PATIENTS = ROOT / "examples" / "patients.csv"


def experiment(path: Path = PATIENTS, **method: Any) -> Experiment:
    declared = {"schema": str(PATIENTS.with_suffix(".schema.toml"))} if method else {"client": "hospital"}
    return Experiment(
        data={
            "dataset": {"name": "table", "path": str(path), **declared},
            "clients": 6,
            "validation": 0.2,
        },
        training={"method": {"name": "marginals", "epsilon": "none", **method}},
        runtime={"backend": "serial"},
        privacy={"noise": "repeatable"} if method else {},
        tracking={"report": False},
    )


@pytest.fixture(scope="module")
def exact(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return fedgen.run(experiment(), tmp_path_factory.mktemp("audit") / "exact")


@pytest.mark.ci
def test_exact_sums_of_a_small_table_leak_and_the_page_says_so(exact: Result, tmp_path: Path) -> None:
    found = fedgen.audit(exact.folder, out=tmp_path / "audit")
    leaks = {(leak.attack, leak.seen) for leak in found.leaks}
    assert ("membership", "the generator") in leaks
    assert found.planted is None
    assert {finding.secret for finding in found.findings} >= {"diabetes is no", "smoker is yes"}
    record = json.loads((tmp_path / "audit" / "audit.json").read_text())
    assert record == json.loads(json.dumps(found.to_json()))
    page = found.page.read_text()
    assert "on the rows learned about individuals" in page
    assert "no privacy guarantee to test" in page
    assert all(finding.caught is None for finding in found.findings)  # too few others
    assert "being in the data" not in page
    assert "What this does not prove" in page


@pytest.mark.release
@pytest.mark.parametrize("noise", ["sum", "each"])
def test_noisy_rows_reveal_nobody_and_the_guarantee_is_tested(noise: str, run_in: Callable[..., Result]) -> None:
    result = run_in(experiment(epsilon=1.0, noise=noise))
    found = fedgen.audit(result.folder)
    assert not [leak for leak in found.leaks if leak.seen == "the generator"]
    assert found.planted is not None
    assert 0.2 < found.planted.shown < found.planted.claimed <= 1.000001
    assert "an attacker who knows the seed" in found.page.read_text()
    assert found.page == result.folder / "audit.html"


@pytest.mark.release
def test_the_command_attacks_the_columns_that_are_named(
    exact: Result, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["audit", str(exact.folder), "--out", str(tmp_path), "--column", "age", "--column", "ward", "--json"]
    assert main(command) == 0
    output = json.loads(capsys.readouterr().out.splitlines()[-1])
    secrets = {finding["secret"].split()[0] for finding in output["findings"] if finding["attack"] == "inference"}
    assert secrets == {"diabetes", "age", "ward"}


@pytest.mark.release
def test_texts_of_the_data_stay_texts_on_the_page(run_in: Callable[..., Result], tmp_path: Path) -> None:
    path = tmp_path / "own.csv"
    path.write_text(PATIENTS.read_text().replace("yes", "<b>yes</b>"))
    page = fedgen.audit(run_in(experiment(path)).folder).page.read_text()
    assert "&lt;b&gt;yes" in page
    assert "<b>" not in page


@pytest.mark.ci
def test_unknown_columns_are_refused_with_the_nearest(exact: Result) -> None:
    with pytest.raises(SettingError, match="no such column; did you mean 'smoker'"):
        fedgen.audit(exact.folder, ["smokre"])


@pytest.mark.ci
def test_a_path_that_is_not_a_run_or_a_folder_is_refused(exact: Result, tmp_path: Path) -> None:
    exported = fedgen.export(exact.folder, tmp_path / "generator")
    with pytest.raises(SettingError, match="name its run folder"):
        fedgen.audit(exported)
    with pytest.raises(SettingError, match="is a file; name a folder"):
        fedgen.audit(exact.folder, out=exported / "card.json")


@pytest.mark.release
def test_a_run_that_held_nothing_out_is_refused(run_in: Callable[..., Result], tmp_path: Path) -> None:
    path = tmp_path / "few.csv"
    path.write_text("".join(PATIENTS.read_text().splitlines(keepends=True)[:100]))
    with pytest.raises(SettingError, match=r"at least 40 .* only \d+.*data.validation"):
        fedgen.audit(run_in(experiment(path)).folder)


@pytest.mark.release
def test_rows_that_copy_members_leak_and_rows_of_others_do_not() -> None:
    federation = Federation(experiment())
    groups = Groups.of(federation)
    schema = federation.dataset.schema
    assert schema is not None
    for drawn, leak in ((groups.members, True), (groups.known, False)):
        rows = GeneratedSamples(drawn.x.numpy(), drawn.y.numpy())
        release = CountsRelease.of(refit_mixture(rows, schema, 2), groups, 2, np.zeros, NoiseLevels(0.0, inf))
        assert release.membership().leak == leak


@pytest.mark.release
def test_a_network_is_attacked_only_through_its_samples(run_in: Callable[..., Result]) -> None:
    model = {"name": "gan", "networks": {"name": "mlp", "hidden": [16]}, "latent": 8}
    training = {"method": "servergen", "optimizer": {"name": "adam", "lr": 1e-3}, "steps": 1, "batch_size": 16}
    result = run_in(
        Experiment(
            data={"clients": 4},
            model=model,
            training=training,
            federation={"rounds": 1},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
    )
    found = fedgen.audit(result.folder)
    assert [finding.attack for finding in found.findings] == ["membership"]
    assert not found.leaks
    assert "fedgen has such attacks only for tables" in found.page.read_text()
    with pytest.raises(SettingError, match="not rows of a table"):
        fedgen.audit(result.folder, ["age"])


GGEUR = {"name": "ggeur", "upload": "second_moment", "clip": 6.0, "epsilon": 3.0}
RELEASES: dict[str, tuple[str, dict[str, Any]]] = {
    "mean of the updates": ("fedgen.privacy.central", {"privacy": {"release": {"name": "central", "multiplier": 2.0}}}),
    "updates": ("fedgen.privacy.local", {"privacy": {"release": {"name": "local", "multiplier": 2.0}}}),
    "sum of the updates": ("fedgen.privacy.noise", {"privacy": {"epsilon": 20.0}}),
    "steps of the participants' training": (
        "fedgen.privacy.dp_sgd",
        {"privacy": {"epsilon": 20.0, "unit": "sample"}},
    ),
    "statistics of embeddings": ("fedgen.privacy.noise", {"training": {"wrappers": [GGEUR], "steps": 1}}),
}
"""{what is released: (the module that adds the noise, settings)}"""


@pytest.mark.release
@pytest.mark.parametrize("what", RELEASES)
def test_noise_on_models_is_measured_and_a_run_without_it_fails(
    what: str,
    tiny: Callable[..., Experiment],
    run_in: Callable[..., Result],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    module, changes = RELEASES[what]
    result = run_in(tiny(**changes))
    found = fedgen.audit(result.folder)
    (noise,) = found.noise
    assert noise.what == what
    assert noise.found == pytest.approx(noise.charged, rel=0.02)
    assert not found.broken
    noised = importlib.import_module(module).add_noise
    monkeypatch.setattr(f"{module}.add_noise", lambda exact, deviation, *more: noised(exact, 0.9 * deviation, *more))
    assert fedgen.audit(result.folder).lack == "there is less noise than charged"
    monkeypatch.setattr(f"{module}.add_noise", lambda exact, *more: exact.double())
    assert main(["audit", str(result.folder)]) == 1
    assert f"there is no noise on the {what}" in capsys.readouterr().out
    assert "Share nothing" in found.page.read_text()


@pytest.mark.release
def test_a_secure_sum_has_the_noise_of_all_who_are_in_it(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    wrappers = {"training": {"wrappers": [GGEUR], "steps": 1}}
    plain, secure = (
        fedgen.audit(run_in(tiny(**wrappers, privacy=privacy), name).folder)
        for name, privacy in {"plain": {}, "secure": {"sums": "secure"}}.items()
    )
    assert not secure.broken
    (noise,) = secure.noise
    assert noise.found == pytest.approx(noise.charged, rel=0.02)
    assert noise.charged > 1.05 * plain.noise[0].charged  # as two thirds of them are enough for the epsilon


@pytest.mark.ci
def test_other_class_shares_in_the_test_set_are_no_leak(run_in: Callable[..., Result], tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    y_train, y_test = random.choice(3, 1500, p=[0.8, 0.15, 0.05]), random.choice(3, 1500)
    x_train, x_test = (random.normal(np.eye(3)[y]).astype(np.float32) for y in (y_train, y_test))
    np.savez(tmp_path / "data.npz", x_train=x_train, y_train=y_train, x_test=x_test, y_test=y_test)
    imbalanced = Experiment(
        data={"dataset": {"name": "features", "path": str(tmp_path / "data.npz")}, "clients": 2, "partition": "iid"},
        model={"name": "logistic"},
        training={"steps": 30},
        federation={"rounds": 2, "cohort": 2},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )
    [finding] = fedgen.audit(run_in(imbalanced).folder).findings
    assert not finding.leak
    assert finding.members == pytest.approx(0.5, abs=finding.margin)


@pytest.mark.parametrize(
    ("members", "others", "kept"),
    [
        ([300, 300, 0], [100, 120, 100], [100, 100, 0]),
        ([400, 100, 100], [100, 100, 100], [100, 25, 25]),
        ([300, 150, 150], [100, 100, 0], [100, 50, 0]),
        ([310, 290, 300], [95, 110, 100], [95, 110, 100]),
        ([300, 0, 0], [100, 0, 0], [100, 0, 0]),
        ([300, 0, 0], [0, 100, 0], [0, 0, 0]),
    ],
)
def test_non_members_get_the_class_shares_of_members(members: list[int], others: list[int], kept: list[int]) -> None:
    members_y, y = (torch.repeat_interleave(torch.tensor(counts)) for counts in (members, others))
    mask = match_class_shares(y, members_y, torch.Generator().manual_seed(0))
    assert y[mask].bincount(minlength=3).tolist() == kept


@pytest.mark.release
def test_a_model_that_has_memorised_its_samples_leaks_membership(run_in: Callable[..., Result]) -> None:
    labels = {"name": "mlp", "hidden": [256]}
    training = {"epochs": 30, "batch_size": 8, "optimizer": {"name": "adam", "lr": 3e-3}}
    few = {"clients": 2, "partition": "iid", "validation": 0.9}
    learned = run_in(
        Experiment(
            data=few,
            model=labels,
            training=training,
            federation={"rounds": 5, "cohort": 2},
            runtime={"backend": "serial"},
            tracking={"report": False},
        )
    )
    found = fedgen.audit(learned.folder)
    assert [(leak.attack, leak.seen) for leak in found.leaks] == [("membership", "the model")]
    rows, updates = found.verdicts
    assert (rows.safe, updates.safe) == (False, None)
    assert rows.advice.endswith("privacy.epsilon = 1.")
    assert found.released.what == "model"
    with pytest.raises(SettingError, match="a model, and no rows with columns"):
        fedgen.audit(learned.folder, ["age"])


@pytest.mark.release
def test_the_page_says_first_what_is_released_and_what_follows(run_in: Callable[..., Result]) -> None:
    found = fedgen.audit(run_in(experiment(epsilon=10.0)).folder)
    page = found.page.read_text()
    head = re.sub(r"<[^>]+>", " ", page.partition("<header>")[2].partition("</header>")[0])
    summary = " ".join(head.split())
    assert "any number, with 5 columns: age, pressure, smoker, ward, diabetes" in summary
    assert re.search("epsilon 10 .*weak.*every row.*1e-05", summary)
    assert summary.index("only the rows") < summary.index("also see the sums")
    assert [page.index(f'id="{each}"') for each in ("singling-out", "linkability", "inference")]
    assert found.planted is not None
    assert f"can show an epsilon of up to {found.planted.visible:.1f}" in page
    assert all(each.others_margin > 0 for each in found.findings if each.others is not None)


def scores(count: int, seed: int, shift: float = 0.0) -> Any:
    return np.random.default_rng(seed).normal(shift, 1, count)


def guessed(count: int, seed: int, skill: float, prevalence: float = 0.5) -> Guessed:
    has = np.arange(count) < prevalence * count
    return Guessed(scores(count, seed) + skill * has, has)


def secret(*groups: Guessed) -> AttackFinding:
    return of_secret("inference", "the generator", "smoker is yes", *groups)


@pytest.mark.parametrize(
    ("finding", "duplicates", "safe", "words"),
    [
        (of_membership("the model", scores(500, 0, 1.0), scores(500, 1)), 0.0, False, "who is in the data"),
        (of_membership("the model", scores(500, 0, 1.0), scores(500, 1)), 0.6, False, "who is in the data"),
        (of_membership("the model", scores(500, 0), scores(500, 1)), 0.0, True, "learned nothing"),
        (of_membership("the model", scores(500, 0, 0.4), scores(20, 1)), 0.0, None, "too few people"),
        (of_membership("the model", scores(500, 0) * nan, scores(500, 1) * nan), 0.0, None, "valid score"),
        (of_membership("the model", scores(500, 0), scores(500, 1)), 0.6, None, "60 % of the held-out people equal"),
        (secret(guessed(2000, 0, 3), guessed(2000, 1, 1), guessed(2000, 2, 1)), 0.0, False, "whether smoker"),
        (secret(*(guessed(2000, seed, 1) for seed in range(3))), 0.0, True, "learned nothing"),
        (secret(*(guessed(2000, seed, 1, 0.005) for seed in range(3))), 0.0, None, "too few people"),
        (secret(*(guessed(2000, seed, 20) for seed in range(3))), 0.0, None, "can be guessed as well"),
    ],
)
def test_an_attack_that_finds_nothing_counts_only_if_it_could_have(
    finding: AttackFinding, duplicates: float, safe: bool | None, words: str
) -> None:
    released = Released("model", (), 2, {}, None)
    found = Audit("run", "the model", released, 500, 500, (finding,), None, (), None, (), (), Path(), duplicates)
    assert found.verdicts[0].safe is safe
    assert words in found.verdicts[0].said
    assert ("could not be tested" in found.verdict) == ("could not be tested<" in render(found)) == (safe is None)
    assert ("learned nothing" in found.verdict) == (safe is True)


def test_copies_cannot_be_seen_if_everybody_has_the_same_rows() -> None:
    members, others = range(200), range(200, 400)
    assert copies(members, members, others).verdict.fails
    assert copies(range(400, 600), members, others).verdict.holds
    assert copies(members, members, members).verdict.untested
    people = People(torch.arange(8.0)[:, None], torch.zeros(8))
    assert Groups(people.at(torch.arange(4)), people, people).duplicates == 0.5


@pytest.mark.parametrize(
    ("shown", "claimed", "words"),
    [(2.0, 1.0, "does not hold"), (0.5, 1.0, "agrees"), (5.0, 20.0, "could not be tested")],
)
def test_a_canary_tests_only_an_epsilon_that_it_could_exceed(shown: float, claimed: float, words: str) -> None:
    planted, released = CanaryResult(shown, claimed, 1e-5, 1000, 9.0), Released("rows", (), 2, {}, None)
    assert words in render(Audit("run", "rows", released, 500, 500, (), None, (), planted, (), (), Path()))
