"""The method wrapper ggeur: its setup exchange, the samples that clients train on, its heads and its report."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import forked
import pytest
import torch
from cases import in_ci
from messages import missing
from paths import ROOT
from torch import Tensor

from fedgen import Experiment, registry, resume, run
from fedgen.attacks.base import BaseAttack
from fedgen.contracts import AttackContext, Rows, Samples
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.geometry.heads import ridge
from fedgen.geometry.sampler import AugmentationCache
from fedgen.geometry.statistics import pooled, statistics_of
from fedgen.geometry.uploads import size_bytes
from fedgen.ggeur.method import COUNTS, MEANS, PROTOTYPES, ROOTS, TRUSTED, Ggeur
from fedgen.server.report.page import write_report
from fedgen.server.run.loop_choice import check_federation
from fedgen.server.store.checkpoint import load_newest
from fedgen.server.store.logs import read_lines
from fedgen.settings.idle import without_effect

ROUNDS = 3


def experiment(ggeur: dict[str, Any] | None = None, **tables: dict[str, Any]) -> Experiment:
    """Eight clients with skewed digits, a linear model, blocks of three."""
    base: dict[str, dict[str, Any]] = {
        "data": {"clients": 8, "partition": {"name": "label_skew", "beta": 0.1}},
        "model": {"name": "logistic"},
        "training": {"block": 3, "wrappers": [{"name": "ggeur", "target": 30, **(ggeur or {})}]},
        "federation": {"rounds": ROUNDS, "cohort": 4},
        "runtime": {"backend": "serial", "checkpoint_every": 1},
        "tracking": {"report": False},
    }
    if tables.get("federation", {}).get("mode") == "gossip":
        base["federation"] = {"rounds": ROUNDS}
    return Experiment(**{name: base.get(name, {}) | tables.get(name, {}) for name in base | tables})


def state_after_setup(federation: Federation) -> dict[str, Tensor]:
    """Return the server's state after the setup exchange, without starting a run."""
    from fedgen.server.pools.pool import Interrupt, SerialPool
    from fedgen.server.rounds.session import Session
    from fedgen.server.rounds.star.loop import StarLoop
    from fedgen.server.store.checkpoint import RunState

    state = federation.method.initial_state(0)
    session = Session(federation, SerialPool(federation, Interrupt()), RunState(-1, state), SilentJournal())  # type: ignore[arg-type]
    StarLoop().run_round(session, evaluate=False)
    return session.run_state.state


class SilentJournal:
    pending = ()

    def event(self, *_: Any, **__: Any) -> None: ...


def pool_sent_statistics(federation: Federation, minimum: int) -> Any:
    """Pool the clients' statistics directly, without the classes that they withhold."""
    data = federation.dataset
    uploads = [statistics_of(data.x[shard].flatten(1), data.y[shard], 10) for shard in federation.shards]
    return pooled(upload.only(upload.counts >= minimum) for upload in uploads)


UPLOADS: list[dict[str, Any]] = [
    {},
    {"upload": "second_moment"},
    {"precision": "float16"},
    {"upload": "low_rank", "rank": 64, "precision": "float32"},
    {"pooling": "bounded", "bound": 100.0},
    {"prototypes": 5, "mode": "code"},
]


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("ggeur", UPLOADS, ids=str)
@pytest.mark.parametrize("minimum", [1, 8])
def test_the_server_gets_the_pooled_statistics_of_all_clients(ggeur: dict[str, Any], minimum: int) -> None:
    federation = Federation(experiment({**ggeur, "minimum_count": minimum}))
    state, expected = state_after_setup(federation), pool_sent_statistics(federation, minimum)
    torch.testing.assert_close(state[COUNTS].double(), expected.counts)
    torch.testing.assert_close(state[MEANS].double(), expected.means, rtol=1e-3, atol=1e-3)
    blocks = [expected.with_shared().within().scaled(1 / float(expected.counts.sum())).dense()]
    if ggeur.get("upload") != "second_moment":
        blocks = [expected.covariance(label) for label in range(10)]
    for root, covariance in zip(state[ROOTS].double(), blocks, strict=True):
        torch.testing.assert_close(root.mT @ root, covariance, rtol=0, atol=2e-3)
    assert state[TRUSTED].tolist() == [1] * 8
    if "prototypes" in ggeur:
        shard = federation.shards[5]
        own = statistics_of(federation.dataset.x[shard].flatten(1), federation.dataset.y[shard], 10)
        sent = own.counts >= minimum
        torch.testing.assert_close(state[PROTOTYPES][5][sent].double(), own.means[sent], rtol=1e-6, atol=1e-6)
        assert state[PROTOTYPES][5][~sent].isnan().all()


ALL_UPLOADS: list[dict[str, Any]] = [
    *UPLOADS,
    {"upload": "second_moment", "precision": "float16"},
    {"upload": "low_rank", "precision": "float16", "rank": 4},
    {"precision": "float32"},
    {"epsilon": 50.0, "clip": 10.0},
]
FACTORISATIONS = ("eigh", "eigvalsh", "eig", "cholesky", "cholesky_ex", "svd", "qr", "ldl_factor", "lu_factor", "inv")


@pytest.fixture
def factorisations(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The factorisations that this process makes, by name."""
    calls: list[str] = []
    for name in FACTORISATIONS:
        whole = getattr(torch.linalg, name)

        def counted(*given: Any, name: str = name, whole: Any = whole, **more: Any) -> Any:
            calls.append(name)
            return whole(*given, **more)

        monkeypatch.setattr(torch.linalg, name, counted)
    return calls


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("ggeur", ALL_UPLOADS, ids=str)
@pytest.mark.parametrize("mode", ["centred", "code", "paper"])
def test_a_run_factorises_each_pooled_covariance_once(
    ggeur: dict[str, Any], mode: str, tmp_path: Path, factorisations: list[str]
) -> None:
    """For a low-rank upload, each participant also factorises each of its own classes once."""
    settings = experiment(
        {"minimum_count": 1, "penalty": 0.03, **ggeur, "mode": mode}, federation={"rounds": 2, "cohort": 4}
    )
    assert run(settings, tmp_path / "run").state == "completed"
    class_counts = Federation(settings).data_distribution.counts
    by_clients = int((class_counts > 1).sum()) if ggeur.get("upload") == "low_rank" else 0
    by_server = 1 if ggeur.get("upload") == "second_moment" else 10
    # Bounded pooling also tests each covariance that was sent, and repairs those that are not positive definite.
    max_checks = 2 * int((class_counts > 0).sum()) if ggeur.get("pooling") == "bounded" else 0
    assert 0 <= len(factorisations) - by_server - by_clients <= max_checks, factorisations


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("mode", ["centred", "paper"])
@pytest.mark.parametrize("clock", ["rounds", "events"])
def test_gossip_peers_share_one_factorisation_per_class(
    mode: str, clock: str, tmp_path: Path, factorisations: list[str]
) -> None:
    tables = {"federation": {"mode": "gossip", "rounds": 2}, "gossip": {"topology": "ring", "clock": clock}}
    run(experiment({"minimum_count": 1, "mode": mode}, **tables), tmp_path / "run")
    assert len(factorisations) == 10 + 1  # the last one chooses the ridge penalty


@pytest.mark.ci
def test_a_class_below_the_minimum_leaves_no_trace_in_the_row() -> None:
    """Changing such samples changes nothing that is sent."""
    federation = Federation(experiment({"minimum_count": 8}))
    method = federation.method
    assert isinstance(method, Ggeur)
    broadcast = method.broadcast(method.initial_state(0), -1)
    block = federation.block(torch.arange(8), broadcast.start, {}, -1)
    is_withheld = federation.data_distribution.counts < 8
    assert is_withheld.any()
    assert not is_withheld.all()
    rows = method.client_update(broadcast, block).rows
    changed = torch.where(is_withheld.gather(1, block.y)[..., None, None, None], 9.0, block.x)
    other = replace(block, samples=Samples.of(changed, block.y))
    assert torch.equal(method.client_update(broadcast, other).rows, rows)


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["centred", "code", "paper"])
def test_clients_train_on_real_and_generated_samples(mode: str) -> None:
    federation = Federation(experiment({"mode": mode, "minimum_count": 1}))
    method = federation.method
    state = state_after_setup(federation)
    assert isinstance(method, Ggeur)
    broadcast = method.broadcast(state, 0)
    block = federation.block(torch.tensor([6, 2]), broadcast.start, {}, 0)
    augmented = method.augment_block(broadcast.tensors, block)
    for row in range(2):
        count, total = int(block.counts[row]), int(augmented.counts[row])
        assert torch.equal(augmented.x[row, :count], block.x[row, :count])
        held = torch.bincount(block.y[row, :count], minlength=10)
        filled = torch.bincount(augmented.y[row, :total], minlength=10)
        assert filled.tolist() == held.clamp_min(30).tolist()
        assert not augmented.x[row, total:].any()
    alone = method.augment_block(broadcast.tensors, federation.block(torch.tensor([2]), broadcast.start, {}, 7))
    assert torch.equal(alone.x[0], augmented.x[1, : alone.longest]), "in any block and round the same samples"


@pytest.mark.ci
def test_cached_samples_equal_newly_generated_ones() -> None:
    federation = Federation(experiment())
    method = federation.method
    state = state_after_setup(federation)
    assert isinstance(method, Ggeur)
    broadcast = method.broadcast(state, 0)
    block = federation.block(torch.arange(3), broadcast.start, {}, 0)
    first, again = (method.augment_clients(broadcast.tensors, block) for _ in range(2))
    assert all(one is other for one, other in zip(first, again, strict=True))
    fresh = Federation(experiment()).method
    assert isinstance(fresh, Ggeur)
    assert all(
        torch.equal(one.x, other.x)
        for one, other in zip(first, fresh.augment_clients(broadcast.tensors, block), strict=True)
    )
    moved = {**broadcast.tensors, MEANS: broadcast.tensors[MEANS] + 1}
    assert not torch.equal(method.augment_clients(moved, block)[0].x, first[0].x)


def test_the_oldest_entry_is_evicted_when_the_cache_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgen.geometry.sampler.MAX_CACHE_BYTES", 100)
    from fedgen.geometry.sampler import AugmentedSet

    recall, places = AugmentationCache(), torch.arange(2)
    made = [AugmentedSet(torch.zeros(20, 1), torch.zeros(20), 2) for _ in range(4)]
    for client in (0, 1):
        assert recall.get(client, (), places, lambda client=client: made[client]) is made[client]
    assert recall.get(1, (), places, lambda: made[3]) is made[1]
    assert recall.get(0, (), places, lambda: made[2]) is made[2]


@pytest.mark.ci
@pytest.mark.parametrize("start", ["ridge", "lda", "nearest_mean"])
def test_no_round_is_needed_for_a_head_in_closed_form(start: str, tmp_path: Path) -> None:
    settings = experiment({"start": start, "minimum_count": 1}, federation={"rounds": 0})
    result = run(settings, tmp_path / "run")
    assert (result.state, result.rounds) == ("completed", 0)
    assert result.metrics["accuracy"] > 0.85
    federation = Federation(settings)
    if start == "ridge":
        head = ridge(pool_sent_statistics(federation, 1))
        scores = head(federation.dataset.test_x.flatten(1))
        right = (scores.argmax(1) == federation.dataset.test_y).double().mean()
        assert result.metrics["accuracy"] == pytest.approx(float(right))
    resumed = resume(tmp_path / "run", rounds=2)
    assert resumed.rounds == 2
    assert resumed.metrics["accuracy"] > 0.8


@pytest.mark.ci
@pytest.mark.parametrize("start", ["ridge", "lda", "nearest_mean"])
def test_a_closed_form_head_does_not_depend_on_the_partition(start: str, tmp_path: Path) -> None:
    """The accuracies are equal to the last test sample."""
    partitions = ["iid", {"name": "label_skew", "beta": 0.1}, {"name": "dirichlet", "alpha": 0.05}]
    accuracies = [
        run(
            experiment(
                {"start": start, "minimum_count": 1},
                data={"clients": clients, "partition": partition},
                federation={"rounds": 0, "cohort": 1},
            ),
            tmp_path / str(clients),
        ).metrics["accuracy"]
        for clients, partition in enumerate(partitions, start=5)
    ]
    assert len(set(accuracies)) == 1


@pytest.mark.ci
@pytest.mark.parametrize("start", ["ridge", "lda", "nearest_mean", "none"])
def test_classes_that_nobody_holds_do_not_break_a_start(start: str, tmp_path: Path) -> None:
    settings = experiment({"start": start, "minimum_count": 1000}, federation={"rounds": 1}, tracking={"report": True})
    result = run(settings, tmp_path / "run")
    assert result.state == "completed"
    assert "Nothing was generated: no class reached minimum_count" in (result.folder / "report.html").read_text()


@pytest.mark.ci
@pytest.mark.parametrize("tables", [{}, {"aggregation": {"rule": "median"}}], ids=["mean", "median"])
def test_client_effects_correct_the_pooled_means(tables: dict[str, Any]) -> None:
    data = {"feature_skew": "rotation"}
    plain, corrected = (
        state_after_setup(Federation(experiment({"client_effects": is_on}, data=data, **tables)))
        for is_on in (False, True)
    )
    assert torch.equal(plain[COUNTS], corrected[COUNTS])
    assert 0.05 < (plain[MEANS] - corrected[MEANS]).norm() / plain[MEANS].norm() < 1


@pytest.mark.parametrize(
    ("ggeur", "tables", "named"),
    [({"epsilon": 8.0, "clip": 10.0}, {}, "epsilon"), ({}, {"privacy": {"sums": "secure"}}, "privacy.sums")],
)
def test_client_effects_are_refused_where_only_sums_may_be_seen(ggeur: Any, tables: Any, named: str) -> None:
    with pytest.raises(SettingError, match=f"client_effects.*{named}"):
        check_federation(experiment({"client_effects": True, **ggeur}, **tables))


def test_client_effects_are_refused_beyond_their_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgen.ggeur.parameters.MAX_MEAN_VALUES", 8 * 10 * 64 - 1)
    with pytest.raises(SettingError, match=r"client_effects.*8 clients.*data\.clients"):
        Federation(experiment({"client_effects": True}))


def test_noise_on_sums_is_refused_in_gossip() -> None:
    with pytest.raises(SettingError, match=r"gossip.: its noise protects sums"):
        check_federation(experiment({"epsilon": 8.0, "clip": 10.0}, federation={"mode": "gossip"}, data={"clients": 8}))


@pytest.mark.ci
def test_the_rank_is_capped_at_the_number_of_features() -> None:
    whole, beyond = (
        Federation(experiment({"upload": "low_rank", "precision": "float16", "rank": rank})).method
        for rank in (64, 9_999)
    )
    assert isinstance(whole, Ggeur)
    assert isinstance(beyond, Ggeur)
    assert size_bytes(beyond.encoding) == size_bytes(whole.encoding)


@pytest.mark.ci
def test_bytes_of_the_setup_exchange_are_counted(tmp_path: Path) -> None:
    result = run(experiment({"upload": "second_moment", "precision": "float16"}), tmp_path / "run")
    first, second, third, _ = read_lines(result.folder / "metrics.jsonl")
    assert first["round"] == -1
    static = 4 * (10 + 10 * 64 + 64 * 64 + 1)
    model = 4 * 650
    assert (second["bytes"]["down"], third["bytes"]["down"]) == (8 * static + 4 * model, 4 * model)
    assert first["clients"]["admitted"] == 8
    columns = 2 * 10 + 10 + 10 * 64 + 1 + 64 * 65 // 2
    assert first["bytes"]["up"] == 8 * 2 * columns


@pytest.mark.ci
def test_normalised_embeddings_have_length_one_everywhere() -> None:
    federation = Federation(experiment({"normalise": True, "minimum_count": 1}))
    method = federation.method
    state = state_after_setup(federation)
    assert isinstance(method, Ggeur)
    broadcast = method.broadcast(state, 0)
    augmented = method.augment_block(broadcast.tensors, federation.block(torch.arange(2), broadcast.start, {}, 0))
    lengths = augmented.x.flatten(2).norm(dim=2)[augmented.mask]
    torch.testing.assert_close(lengths, torch.ones_like(lengths))
    prepared = method.prepare_samples(broadcast, federation.block(torch.arange(2), broadcast.start, {}, 0))
    assert torch.equal(prepared.x, augmented.x), "clients that are fine-tuned see what they are trained on"
    x, y = federation.dataset.test_x[:50], federation.dataset.test_y[:50]
    unit = x / x.flatten(1).norm(dim=1)[:, None, None, None]
    torch.testing.assert_close(method.evaluate(state, x, y)["loss"], method.inner.evaluate(state, unit, y)["loss"])


# Composition: attacks act on the statistics too.

BOUNDED = {"pooling": "bounded", "minimum_count": 1}


@pytest.mark.ci
def test_attackers_corrupt_the_setup_exchange_unless_they_start_later() -> None:
    clients = torch.arange(8)
    attackers = {"attack": "sign_flip", "clients": [3]}
    early, late = (Federation(experiment(byzantine={**attackers, "start": start})) for start in (0, 1))
    assert early.byzantine_among(clients, -1).tolist() == (clients == 3).tolist()
    assert not late.byzantine_among(clients, -1).any()
    assert not late.byzantine_among(clients, 0).any()


@pytest.mark.ci
@pytest.mark.parametrize(
    "ggeur", [{}, {"precision": "float16"}, {"upload": "low_rank", "precision": "float32"}], ids=str
)
def test_an_attack_a_hundred_times_too_large_stays_out_of_a_bounded_pool(ggeur: dict[str, Any]) -> None:
    attack = {"attack": {"name": "scaling", "scale": 100.0}, "clients": [3]}
    honest = pool_sent_statistics(Federation(experiment()), 1)
    plain = state_after_setup(Federation(experiment({**ggeur, "minimum_count": 1}, byzantine=attack)))
    bounded = state_after_setup(Federation(experiment({**ggeur, **BOUNDED}, byzantine=attack)))
    plain_error = (plain[MEANS] - honest.means).norm()
    bounded_error = (bounded[MEANS] - honest.means).norm()
    assert bounded_error < 0.5 * plain_error


@pytest.mark.ci
def test_a_bounded_prototype_is_no_longer_than_others() -> None:
    """A prototype matters because every other client generates samples around it."""
    attack = {"attack": {"name": "scaling", "scale": 100.0}, "clients": [3]}
    settings = {"precision": "float32", "prototypes": 4, "mode": "code"}
    lengths = {}
    for name, ggeur in {"plain": {"minimum_count": 1}, "bounded": BOUNDED}.items():
        prototypes = state_after_setup(Federation(experiment({**settings, **ggeur}, byzantine=attack)))[PROTOTYPES]
        found = prototypes.norm(dim=2)
        lengths[name] = float(found[3].nan_to_num(0).max() / found[[0, 1, 2, 4]].nanmedian())
    assert lengths["plain"] > 50
    assert lengths["bounded"] <= 3.5


@pytest.mark.ci
@pytest.mark.parametrize("attack", in_ci(registry.members("attack"), "alie", "forged", "garbage", "label_flip"))
def test_a_run_completes_under_every_attack_on_the_setup_exchange(attack: str, tmp_path: Path) -> None:
    """This holds for summed statistics and for the bounded pool."""
    for name, ggeur in {"sum": {}, "gather": BOUNDED}.items():
        settings = experiment(
            ggeur, byzantine={"attack": attack, "clients": [1, 5]}, federation={"rounds": 2, "cohort": 8}
        )
        assert run(settings, tmp_path / name).state == "completed"


# Gossip.


@pytest.mark.ci
def test_statistics_are_flooded_in_gossip(tmp_path: Path) -> None:
    """Every peer's row crosses every edge of the ring in both directions: 8 x 16 messages; then all know the same."""
    ring = {"federation": {"rounds": 2, "mode": "gossip"}, "gossip": {"topology": "ring"}}
    result = run(experiment({"minimum_count": 1, "start": "lda"}, **ring), tmp_path / "run")
    first, *_, last = read_lines(result.folder / "metrics.jsonl")
    width = 10 * (1 + 64 + 64 * 65 // 2)
    assert (first["round"], first["messages"], first["bytes"]["up"]) == (-1, 128, 128 * 8 * width)
    assert last["metrics"]["worst_accuracy"] > 0.8
    state = load_newest(result.folder)[0].state  # type: ignore[index]
    assert (state[ROOTS].shape, state["model"].shape) == ((10, 64, 64), (8, 650)), "one geometry for all peers"
    star = run(experiment({"minimum_count": 1, "start": "lda"}, federation={"rounds": 0}), tmp_path / "star")
    assert star.metrics["accuracy"] > 0.8


FIGURES = {"augmentation", "augmentation-distance", "augmentation-samples", "augmentation-shapes"}
REPORT_ITEMS = [
    *("augmentation-words", "augmentation", "augmentation-distance", "augmentation-shapes"),
    *("augmentation-shapes-words", "augmentation-samples", "augmentation-table"),
]


def read_report_items(folder: Path) -> dict[str, dict[str, Any]]:
    """Return the method's report items by name, all of which must come from the setup exchange."""
    lines = read_lines(folder / "exhibits.jsonl")
    assert {(line["round"], line["by"]) for line in lines} == {(-1, "method")}
    assert len(lines) == len({line["name"] for line in lines})
    return {line["name"]: line for line in lines}


@pytest.mark.ci
def test_a_report_shows_what_was_generated(tmp_path: Path) -> None:
    """It has counts, distances, bytes and figures, also inside another wrapper, and is rebuilt from the folder."""
    wrappers = [{"name": "ggeur", "target": 30, "minimum_count": 1}, "worker_momentum"]
    settings = experiment(training={"block": 3, "wrappers": wrappers}, tracking={"report": True})
    folder = run(settings, tmp_path / "run").folder
    items = read_report_items(folder)
    assert list(items) == REPORT_ITEMS, "once, in the order of the report"
    panels = items["augmentation"]["panels"]
    before, after = torch.tensor(panels["before"]).long().mT, torch.tensor(panels["after"]).long().mT
    assert torch.equal(before, Federation(settings).data_distribution.counts)
    assert torch.equal(after, before.clamp_min(30))
    means = [sum(curve["y"]) / 8 for curve in items["augmentation-distance"]["curves"]]
    assert means[1] < means[0]
    assert means[3] < means[2]
    words = items["augmentation-words"]["text"]
    assert "172 kB of statistics" in words, 8 * 10 * (1 + 64 + 64 * 65 // 2)
    assert [f"{mean:.2f}" in words for mean in means] == [True] * 4
    alike = re.findall(r"by (0\.\d+)", items["augmentation-shapes-words"]["text"])
    assert alike[0] > alike[1]
    page = (folder / "report.html").read_text()
    for words in ("Generated samples", f"{int(before[2, 3])} → 30", "Shapes of one class", "172 kB of statistics"):
        assert words in page
    assert {path.stem for path in (folder / "figures").iterdir()} >= FIGURES
    (folder / "report.html").unlink()
    assert write_report(folder).read_text() == page


@pytest.mark.ci
def test_the_report_of_a_gossip_run_says_that_statistics_are_flooded(tmp_path: Path) -> None:
    ring = {"federation": {"rounds": 1, "mode": "gossip"}, "gossip": {"topology": "ring"}}
    page = (run(experiment(**ring, tracking={"report": True}), tmp_path / "run").folder / "report.html").read_text()
    assert not missing(page, "statistics of every peer, 172 kB")
    assert "Every client sent" not in page


@pytest.mark.ci
@pytest.mark.needs(data=["office_caltech10/mobilenetv1_pw12.npz"])
def test_shapes_are_compared_between_domains_where_there_are_some(data_dir: Path, tmp_path: Path) -> None:
    """Eight clients of four domains; classes have names in the pictures."""
    office = {"dataset": "office_caltech10", "partition": "domains", "clients": 8}
    settings = experiment(data=office, federation={"rounds": 0}, tracking={"report": True})
    folder = run(settings, tmp_path / "run").folder
    shapes = read_report_items(folder)["augmentation-shapes"]
    assert shapes["row_names"] == shapes["column_names"] == ["amazon", "caltech10", "dslr", "webcam"]
    assert len(shapes["panels"][""]) == 4
    pictures = {name: (folder / "figures" / f"{name}.svg").read_text() for name in FIGURES}
    assert "webcam" in pictures["augmentation-shapes"]
    assert all("headphones" in pictures[name] for name in ("augmentation", "augmentation-samples"))
    assert "different domains agree" in (folder / "report.html").read_text()


@pytest.mark.ci
def test_settings_that_do_not_fit_are_explained() -> None:
    with pytest.raises(
        SettingError,
        match=r"start = 'ridge'.*64 features.*model\.name = 'logistic'",
    ):
        Federation(experiment({"start": "ridge"}, model={"name": "mlp"}))
    with pytest.raises(SettingError, match="target has 3 numbers for 10 classes"):
        Federation(experiment({"target": [1, 2, 3]}))
    with pytest.raises(SettingError, match=r"federation\.rounds = 0 .* runs only the setup phase"):
        check_federation(experiment(training={"wrappers": []}, federation={"rounds": 0}))


@pytest.mark.ci
def test_attacks_get_a_reference_of_zeros_in_the_setup_exchange(registered: Callable[..., Any], tmp_path: Path) -> None:
    """In every exchange, the reference has the size of a row."""
    seen: list[tuple[int, int, bool]] = []

    @registered("attack", "curious")
    @dataclass(frozen=True, kw_only=True)
    class Curious(BaseAttack):
        """Looks at the reference."""

        def corrupt(self, rows: Rows, attack_context: AttackContext) -> tuple[Rows, Tensor, dict[str, Tensor]]:
            seen.append(
                (
                    attack_context.context.round,
                    len(attack_context.context.reference) - rows.size,
                    bool(attack_context.context.reference.any()),
                )
            )
            return rows, attack_context.weights, attack_context.memory

    settings = experiment(byzantine={"attack": "curious", "clients": [0, 1]}, federation={"rounds": 1, "cohort": 8})
    assert run(settings, tmp_path / "run").state == "completed"
    assert set(seen) == {(-1, 0, False), (0, 0, True)}


@pytest.mark.release
@pytest.mark.needs(data=["office_caltech10/mobilenetv1_pw12.npz"])
def test_the_tiny_benchmark_prints_a_table(data_dir: Path) -> None:
    done = forked.module("benchmarks.ggeur", ["--tiny", "office.1"], ROOT)
    assert done.returncode == 0, done.stderr
    assert "| reimplemented GGEUR |" in done.stdout


@pytest.mark.release
def test_the_tiny_benchmark_of_domains_prints_a_table() -> None:
    done = forked.module("benchmarks.ggeur_domains", ["--tiny"], ROOT)
    assert done.returncode == 0, done.stderr
    assert "| centralised, same samples |" in done.stdout


@pytest.mark.ci
def test_the_report_generates_the_samples_of_the_first_clients_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedgen.ggeur.method.MAX_REPORTED_CLIENTS", 3)
    folder = run(experiment(federation={"rounds": 1}, tracking={"report": True}), tmp_path / "run").folder
    assert len(read_report_items(folder)["augmentation-table"]["rows"]) == 3
    assert "Of the first 3 of 8 clients, " in (folder / "report.html").read_text()


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("upload", ["packed", "low_rank", "second_moment"])
@pytest.mark.parametrize("precision", ["float64", "float16"])
@pytest.mark.parametrize("start", ["ridge", "lda"])
def test_impossible_statistics_leave_a_plain_pool_finite(upload: str, precision: str, start: str) -> None:
    """A flipped sign makes negative counts; packed sums of float64 are added up before the server sees them."""
    chosen = {"upload": upload, "precision": precision, "start": start, "minimum_count": 1}
    attacked = experiment(chosen, byzantine={"attack": "sign_flip", "clients": [1]})
    assert all(value.isfinite().all() for value in state_after_setup(Federation(attacked)).values())


@pytest.mark.parametrize(
    ("aggregation", "is_noted"),
    [({"rule": "mean"}, True), ({"rule": "median"}, False), ({"rule": "median", "scope": "update"}, True)],
    ids=["mean", "median", "median-for-updates-only"],
)
def test_the_bound_is_said_to_have_no_effect_only_without_a_robust_rule(aggregation, is_noted):
    notes = without_effect(experiment({"bound": 5.0}, aggregation=aggregation), refused=False)
    assert any("bound = 5.0 has no effect" in note for note in notes) == is_noted


def test_a_class_is_sent_from_exactly_the_minimum_count():
    exchange = Federation(experiment({"minimum_count": 3})).method.exchange
    labels = torch.tensor([0, 0, 1, 1, 1, 2, 2, 2, 2])
    assert exchange.compute_statistics(torch.eye(9, 64), labels).counts[:3].tolist() == [0, 3, 4]
