"""Attacks one by one: by hand, and against slow float64 references."""

from collections.abc import Callable
from dataclasses import replace
from math import log

import pytest
import torch
from torch import Tensor

from fedgen import registry
from fedgen.aggregation.mean import Mean
from fedgen.attacks.alie import ALittleIsEnough, z_max
from fedgen.attacks.augmented import Augmented, lotka_volterra, sample_bilinear, smooth_remainder
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.dropped import Dropped
from fedgen.attacks.fang import FangKrum, FangTrimmedMean
from fedgen.attacks.free_rider import FreeRider
from fedgen.attacks.label_flip import LabelFlip
from fedgen.attacks.mimic import Mimic
from fedgen.attacks.noise import Gaussian, Uniform
from fedgen.attacks.omniscient import LEAST, MOST, POINTS, maximum
from fedgen.attacks.veiled import Veiled
from fedgen.contracts import AttackContext, Block, ChunkFunction, Context, Rule
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.parameters import Layout
from fedgen.rows import LocalRows
from fedgen.server.run.result import Result
from fedgen.settings.experiment import Experiment
from fedgen.streams import Streams


def attack_context_for(n: int, d: int, attackers: list[int], rule: Rule | None = None, round: int = 0) -> AttackContext:
    byzantine = torch.zeros(n, dtype=torch.bool)
    byzantine[attackers] = True
    context = Context(
        reference=torch.zeros(d),
        layout=Layout({"row": (d,)}),
        clients=torch.arange(n),
        f=len(attackers),
        round=round,
        streams=Streams(0),
        root=torch.ones(d),
        loss_gradient=lambda update: torch.linspace(-1, 1, d),
    )
    return AttackContext(byzantine, torch.ones(n, dtype=torch.float64), context, rule or Mean())


def rows_of(n: int, d: int, seed: int = 0) -> Tensor:
    """Rows with a common direction, so that their mean is not all noise."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(n, d, generator=generator) + 0.5 * torch.randn(d, generator=generator)


# Row-wise.


def test_noise_comes_from_the_random_stream_of_client_and_round() -> None:
    """By absolute column, so a slice that begins at column 64 goes on where the one before it ended."""
    clients = torch.tensor([1, 3])
    sent = Gaussian(scale=3.0)(torch.zeros(4, 100), [1, 3], round=7, seed=5)
    assert torch.equal(sent[[1, 3]], 3 * Streams(5).normal("attack.gaussian", 7, clients, 100))
    sent = Uniform(low=-1.0, high=3.0)(torch.zeros(4, 100), [1, 3], round=7, seed=5)
    assert torch.equal(sent[[1, 3]], -1 + 4 * Streams(5).uniform("attack.uniform", 7, clients, 100))


def test_uniform_bounds_that_are_no_interval_are_refused() -> None:
    with pytest.raises(SettingError, match=r"'uniform': low = 2.0 must be less than high = 1.0"):
        Uniform(low=2.0)


@pytest.mark.parametrize(
    ("bounds", "low", "high"), [({}, -1, 0), ({"low": 0.0, "high": 1.0}, 0, 1), ({"high": 2.0}, 0, 2)]
)
def test_uniform_noise_lowers_the_weights_unless_bounds_are_set(bounds: dict[str, float], low: int, high: int) -> None:
    sent = Uniform(**bounds)(torch.zeros(2, 1000), [0])[0]
    assert low < sent.min() < low + 0.05
    assert high - 0.05 < sent.max() < high


def test_a_fraction_of_the_coordinates_is_dropped_and_the_others_are_kept() -> None:
    rows = rows_of(3, 20_000)
    sent = Dropped(share=0.3)(rows, [1])
    dropped = sent[1] == 0
    assert abs(float(dropped.double().mean()) - 0.3) < 5 * (0.3 * 0.7 / 20_000) ** 0.5
    assert torch.equal(sent[1][~dropped], rows[1][~dropped])


def test_a_free_rider_sends_the_last_step_of_the_model() -> None:
    """Two rounds: it remembers the model it saw first, and sends what has become of it since."""
    attack, rows = FreeRider(), rows_of(3, 4)
    first = attack_context_for(3, 4, [2])
    attack_context = replace(first, context=replace(first.context, reference=torch.tensor([1.0, 2, 3, 4])))
    first, _, memory = attack.corrupt(LocalRows(rows), attack_context)
    assert first.collect()[2].tolist() == [0, 0, 0, 0]
    context = replace(attack_context.context, reference=torch.tensor([1.5, 1, 3, 6]), round=1)
    later = replace(attack_context, context=context, memory=memory)
    second, _, memory = attack.corrupt(LocalRows(rows), later)
    assert second.collect()[2].tolist() == [0.5, -1, 0, 2]
    assert memory["reference"].tolist() == [1.5, 1, 3, 6]


def test_the_disguise_of_a_free_rider_shrinks_with_the_rounds() -> None:
    attack, rows = FreeRider(update="zeros", noise=2.0, decay=1.0), torch.zeros(1, 64)
    sent, _, _ = attack.corrupt(LocalRows(rows), attack_context_for(1, 64, [0], round=3))
    noise = Streams(0).normal("attack.free_rider", 3, torch.tensor([0]), 64)
    assert torch.equal(sent.collect(), 0.5 * noise)


@pytest.mark.parametrize("name", registry.members("attack"))
def test_an_attack_can_be_called_on_plain_arrays(name: str, federation: Federation) -> None:
    attack = registry.build("attack", name, {}, run_info=federation.run_info)
    rows = rows_of(7, 10)
    sent = attack(rows.numpy(), [2, 5], gradients=rows[:2].numpy())
    assert torch.equal(sent[[0, 1, 3, 4, 6]], rows[[0, 1, 3, 4, 6]])


# Omniscient, against float64 on whole rows.

SHAPES = [(4, 3, [3]), (7, 40, [0, 3]), (12, 200, [1, 2, 7, 11]), (9, 130, [0, 1, 2, 3])]


def honest_of(rows: Tensor, attackers: list[int]) -> Tensor:
    return rows.double()[[row for row in range(len(rows)) if row not in attackers]]


@pytest.mark.parametrize(("n", "d", "attackers"), SHAPES)
@pytest.mark.parametrize("z", [None, 1.5, -0.5])
def test_alie_against_the_reference(n: int, d: int, attackers: list[int], z: float | None) -> None:
    rows = rows_of(n, d)
    honest = honest_of(rows, attackers)
    if z is None:
        supporters = max(n // 2 + 1 - len(attackers), 1)
        z = max(torch.special.ndtri(torch.tensor(1 - supporters / (n - len(attackers))).double()).item(), 0)
        sent = ALittleIsEnough(formula=True)(rows, attackers)
    else:
        sent = ALittleIsEnough(z=z)(rows, attackers)
    expected = honest.mean(0) + z * (honest - honest.mean(0)).square().mean(0).sqrt()
    torch.testing.assert_close(sent[attackers].double(), expected.expand(len(attackers), -1), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize(
    ("n", "f", "z"), [(50, 24, 1.4261), (15, 3, 0.2104), (10, 1, 0.0), (10, 4, 0.4307), (3, 2, 0.0)]
)
def test_z_max_matches_the_formula_of_the_paper(n: int, f: int, z: float) -> None:
    """50 and 24: s = 2, 24 / 26; 15 and 3: s = 5, 7 / 12; 10 and 4: s = 2, 4 / 6; the others are below a half."""
    assert z_max(n, f) == pytest.approx(z, abs=1e-4)


def perturbation_of(name: str, honest: Tensor) -> Tensor:
    mean = honest.mean(0)
    spread = (honest - mean).square().mean(0).sqrt()
    return {"unit": -mean / mean.norm(), "std": spread, "sign": -mean.sign()}[name]


def halving(allowed: Callable[[float], bool]) -> float:
    """The papers' search: double until it is not allowed, then bisect."""
    low, high = 0.0, 1.0
    while allowed(high):
        high *= 2
    for _ in range(80):
        middle = (low + high) / 2
        low, high = (middle, high) if allowed(middle) else (low, middle)
    return low


@pytest.mark.parametrize(("n", "d", "attackers"), SHAPES)
@pytest.mark.parametrize("perturbation", ["unit", "std", "sign"])
@pytest.mark.parametrize("name", ["min_max", "min_sum"])
def test_min_max_and_min_sum_against_a_search_over_whole_rows(
    name: str, perturbation: str, n: int, d: int, attackers: list[int]
) -> None:
    rows = rows_of(n, d)
    honest = honest_of(rows, attackers)
    towards, pairs = perturbation_of(perturbation, honest), torch.cdist(honest, honest)

    def allowed(gamma: float) -> bool:
        apart = (honest.mean(0) + gamma * towards - honest).norm(dim=1)
        if name == "min_max":
            return bool(apart.max() <= pairs.max())
        return bool(apart.square().sum() <= pairs.square().sum(1).max())

    expected = honest.mean(0) + halving(allowed) * towards
    sent = registry.build("attack", name, {"perturbation": perturbation})(rows, attackers)
    torch.testing.assert_close(sent[attackers].double(), expected.expand(len(attackers), -1), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", ["min_max", "min_sum"])
@pytest.mark.parametrize("perturbation", ["unit", "std", "sign"])
def test_identical_honest_updates_leave_no_room_for_a_perturbation(name: str, perturbation: str) -> None:
    for row in (torch.zeros(5), torch.arange(5.0)):
        sent = registry.build("attack", name, {"perturbation": perturbation})(row.expand(4, -1), [2])
        torch.testing.assert_close(sent, row.expand(4, -1), rtol=1e-5, atol=1e-5)


def krum_score(rows: Tensor, row: int, f: int) -> float:
    distances = (rows - rows[row]).square().sum(1)
    others = torch.cat([distances[:row], distances[row + 1 :]])
    return float(others.sort().values[: len(rows) - f - 2].sum())


@pytest.mark.parametrize(
    ("n", "d", "attackers"), [(9, 40, [0, 3]), (12, 200, [1, 2, 7, 11]), (15, 10, [3, 4, 5, 6, 7])]
)
def test_fang_on_krum_against_the_papers_search(n: int, d: int, attackers: list[int]) -> None:
    rows = rows_of(n, d)
    honest, c = honest_of(rows, attackers), len(attackers)
    sign = honest.mean(0).sign()
    spread = min(krum_score(honest, row, len(honest) - (n - c)) for row in range(len(honest)))
    size = (spread / ((n - 2 * c - 1) * d)) ** 0.5 + float(honest.norm(dim=1).max()) / d**0.5
    while size >= 1e-5:
        sent = rows.double().clone()
        sent[attackers] = -size * sign
        if min(range(n), key=lambda row: krum_score(sent, row, c)) in attackers:
            break
        size /= 2
    lies = FangKrum()(rows, attackers)[attackers]
    torch.testing.assert_close(lies.double(), (-size * sign).expand(c, -1), rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(("n", "d", "attackers"), SHAPES)
def test_fang_on_the_trimmed_mean_stays_in_the_papers_intervals(n: int, d: int, attackers: list[int]) -> None:
    rows = rows_of(n, d)
    honest = honest_of(rows, attackers)
    lies = FangTrimmedMean(b=3.0)(rows, attackers)[attackers].double()
    for column in range(d):
        low, high = float(honest[:, column].min()), float(honest[:, column].max())
        if honest[:, column].mean() > 0:
            bounds = (low / 3, low) if low > 0 else (3 * low, low)
        else:
            bounds = (high, 3 * high) if high > 0 else (high, high / 3)
        assert (lies[:, column] >= bounds[0] - 1e-6).all()
        assert (lies[:, column] <= bounds[1] + 1e-6).all()
    assert len(attackers) == 1 or not torch.equal(lies[0], lies[1]), "each attacker draws its own"


@pytest.mark.parametrize("rule", ["voices", "geometric_median", "median"])
def test_the_optimised_veiled_attack_is_no_weaker_than_its_fixed_parameters(rule: str) -> None:
    """A rule that does not decide by inner products meets these numbers."""
    rows = rows_of(15, 3_000) + 0.2
    attackers = [0, 1, 2]
    centre = honest_of(rows, attackers).mean(0)
    built = registry.build("rule", rule, {})
    moved = [
        float((built(Veiled(optimize=optimize)(rows, attackers, rule=built, f=3), f=3).aggregate - centre).norm())
        for optimize in (False, True)
    ]
    assert moved[1] >= moved[0] * 0.98


def test_mimic_copies_the_row_that_is_farthest_along_the_main_direction() -> None:
    rows = rows_of(9, 60)
    honest = honest_of(rows, [2, 5])
    direction = torch.linalg.svd(honest - honest.mean(0), full_matrices=False).Vh[0]
    victim = ((honest - honest.mean(0)) @ direction).abs().argmax()
    sent = Mimic()(rows, [2, 5])
    assert torch.equal(sent[2], honest[victim].float())
    assert torch.equal(sent[5], honest[victim].float())


def test_mimic_stays_with_its_victim_while_it_is_there() -> None:
    attack, rows, attack_context = Mimic(), rows_of(5, 30), attack_context_for(5, 30, [1])
    _, _, memory = attack.corrupt(LocalRows(rows), attack_context)
    victim = int(memory["victim"])
    again, _, memory = attack.corrupt(LocalRows(rows_of(5, 30, seed=1)), replace(attack_context, memory=memory))
    assert int(memory["victim"]) == victim
    assert torch.equal(again.collect()[1], rows_of(5, 30, seed=1)[victim])
    elsewhere = replace(
        attack_context, context=replace(attack_context.context, clients=torch.arange(10, 15)), memory=memory
    )
    _, _, memory = attack.corrupt(LocalRows(rows), elsewhere)
    assert int(memory["victim"]) == victim + 10, "the same rows of other clients: chosen anew"
    named, _, _ = Mimic(client=3).corrupt(LocalRows(rows), attack_context)
    assert torch.equal(named.collect()[1], rows[3])


# Line searches.


def wrapped(name: str, federation: Federation) -> Rule:
    *wrappers, part = name.split()
    rule: Rule = registry.build("rule", part, {}, run_info=federation.run_info)
    for wrapper in wrappers:
        rule = registry.build("rule_wrapper", wrapper, {}, run_info=federation.run_info, inner=rule)
    return rule


SEARCHED = [
    *registry.members("rule"),
    *(f"{wrapper} {rule}" for wrapper in registry.members("rule_wrapper") for rule in ("geometric_median", "median")
      if rule in registry.members("rule")),
]  # fmt: skip


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("name", SEARCHED)
@pytest.mark.parametrize("attack", ["alie", "ipm"])
def test_the_searched_strength_is_as_good_as_any_of_the_grid(name: str, attack: str, federation: Federation) -> None:
    """By whole rows and the rule's own aggregate: nothing on the grid moves it farther than what is sent."""
    rule, attackers = wrapped(name, federation), [0, 4, 9]
    rows = rows_of(15, 60)
    honest = honest_of(rows, attackers)
    attack_context = attack_context_for(15, 60, attackers, rule)

    def moved(sent: Tensor) -> float:
        aggregate = rule.aggregate(LocalRows(sent), attack_context.weights, attack_context.context).aggregate
        return float((aggregate.double() - honest.mean(0)).norm())

    def fixed(strength: float) -> Tensor:
        key = {"alie": "z", "ipm": "epsilon"}[attack]
        sent: Tensor = (
            registry.build("attack", attack, {key: strength}).corrupt(LocalRows(rows), attack_context)[0].collect()
        )
        return sent

    sent, _, _ = registry.build("attack", attack, {"optimize": True}).corrupt(LocalRows(rows), attack_context)
    grid = [LEAST * (MOST / LEAST) ** (point / (POINTS - 1)) for point in range(POINTS)]
    assert moved(sent.collect()) >= max(moved(fixed(strength)) for strength in grid) * (1 - 1e-4)


def test_a_search_reads_the_rows_once_where_inner_products_decide(federation: Federation) -> None:
    reads = []

    class Counted(LocalRows):
        def gram(self) -> Tensor:
            reads.append("gram")
            return super().gram()

        def collect(self) -> Tensor:
            reads.append("collect")
            return super().collect()

        def map(self, function: ChunkFunction) -> LocalRows:
            return Counted(self.data, self.slice, (*self.functions, function))

    attack_context = attack_context_for(9, 50, [1, 2], wrapped("mean", federation))
    ALittleIsEnough(optimize=True).corrupt(Counted(rows_of(9, 50)), attack_context)
    assert reads == ["gram"]


def test_a_fixed_and_a_searched_z_exclude_each_other() -> None:
    with pytest.raises(SettingError, match=r"'alie': z = 1.0 .*optimize = true"):
        ALittleIsEnough(z=1.0, optimize=True)


@pytest.mark.parametrize("peak", [0.1, 0.13, 1.0, 7.7, 99.0, 100.0])
def test_the_search_finds_a_peak_within_two_per_cent(peak: float) -> None:
    assert maximum(lambda strength: -abs(log(strength / peak))) == pytest.approx(peak, rel=0.02)


# Data poisoning.


def poisoned(attack: object, federation: Federation, clients: list[int], attackers: list[int]) -> tuple[Block, Block]:
    """(honest, poisoned): a block of the tiny experiment's own data."""
    model = federation.method.initial_state(0)["model"]
    block = federation.block(torch.tensor(clients), model, {}, 1)
    byzantine = torch.isin(block.clients, torch.tensor(attackers))
    return block, attack.poison(block, byzantine)  # type: ignore[attr-defined]


def test_label_flip_reverses_all_labels_or_maps_source_to_target(federation: Federation) -> None:
    honest, flipped = poisoned(LabelFlip(run_info=federation.run_info), federation, [0, 1], [1])
    held = honest.mask[1]
    assert torch.equal(flipped.y[1][held], 9 - honest.y[1][held])
    honest, flipped = poisoned(LabelFlip(run_info=federation.run_info, source=3, target=8), federation, [0, 1], [1])
    assert (honest.y[1] == 3).any()
    assert not (flipped.y[1] == 3).any()
    assert torch.equal(flipped.y[1][honest.y[1] != 3], honest.y[1][honest.y[1] != 3])
    assert torch.equal(flipped.x, honest.x)


@pytest.mark.parametrize(
    ("name", "parameters", "message"),
    [
        ("label_flip", {"source": 3}, "'label_flip': source = 3 and target = None; give both"),
        ("label_flip", {"source": 3, "target": 10}, "target = 10, but the data have 10 classes"),
        ("label_flip", {"source": 3, "target": 3}, "source and target are both 3, so that no label changes"),
        ("mimic", {"client": 99}, "'mimic': client = 99, but there are .* clients, numbered from 0"),
        ("backdoor", {"target": 12}, "'backdoor': target = 12, but the data have 10 classes"),
        ("backdoor", {"size": 9}, r"size = 9 does not fit samples of shape \(1, 8, 8\); give at most 8"),
    ],
)
def test_attack_parameters_that_do_not_fit_the_data_are_refused(
    name: str, parameters: dict[str, int], message: str, federation: Federation
) -> None:
    with pytest.raises(SettingError, match=message):
        registry.build("attack", name, parameters, run_info=federation.run_info)


@pytest.mark.parametrize("shape", [(64,), (1, 8, 6)])
def test_the_cat_map_needs_square_images(shape: tuple[int, ...], federation: Federation) -> None:
    run_info = replace(federation.run_info, input_shape=shape)
    with pytest.raises(SettingError, match=r"transform = 'cat_map'.*images.*shape"):
        Augmented(run_info=run_info, transform="cat_map")
    if len(shape) == 3:
        Augmented(run_info=run_info)


def test_a_fraction_of_an_attackers_samples_carries_the_trigger(federation: Federation) -> None:
    attack = Backdoor(run_info=federation.run_info, target=7, size=2, corner="top_right", value=0.5, share=0.25)
    honest, changed = poisoned(attack, federation, [0, 1], [1])
    touched = (changed.x[1] != honest.x[1]).flatten(1).any(1)
    carries = (changed.x[1][:, 0, :2, -2:] == 0.5).flatten(1).all(1)
    assert int(carries.sum()) == int(0.25 * int(honest.counts[1]) + 0.5)
    assert torch.equal(touched, carries)
    assert (changed.y[1][carries] == 7).all()
    assert torch.equal(changed.y[1][~carries], honest.y[1][~carries])
    inside = changed.x[1][carries][:, 0]
    inside[:, :2, -2:] = honest.x[1][carries][:, 0, :2, -2:]
    assert torch.equal(inside, honest.x[1][carries][:, 0]), "nothing but the corner is stamped"


@pytest.mark.parametrize(("corner", "expected"), [("top_left", [1, 1, 0, 0]), ("bottom_right", [0, 0, 1, 1])])
def test_features_that_are_not_images_have_a_trigger_too(
    corner: str, expected: list[float], federation: Federation
) -> None:
    run_info = replace(federation.run_info, input_shape=(4,))
    attack = Backdoor(run_info=run_info, size=2, corner=corner)  # type: ignore[arg-type]
    x, y = attack.triggered(torch.zeros(3, 4), torch.tensor([0, 5, 6]))
    assert x.tolist() == [expected, expected]
    assert y.tolist() == [0, 0]


def test_model_replacement_scales_the_update(federation: Federation) -> None:
    rows = rows_of(3, 10)
    assert torch.equal(Backdoor(run_info=federation.run_info, boost=4.0)(rows, [1])[1], 4 * rows[1])
    assert torch.equal(Backdoor(run_info=federation.run_info)(rows, [1]), rows)


@pytest.mark.release
def test_a_backdoor_is_measured_every_round_and_drawn(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    """Boosted attackers teach the mean their trigger; without them almost no triggered sample gets the target label."""
    tables = {
        "federation": {"rounds": 15, "cohort": 12},
        "training": {"steps": None, "epochs": 3, "batch_size": 16},
    }
    attack = {"name": "backdoor", "boost": 3.0}
    lied = run_in(tiny(**tables, byzantine={"attack": attack, "clients": 4}, tracking={"report": True}), "lied")
    honest = run_in(tiny(**tables, byzantine={"attack": attack}), "honest")
    assert len(lied.history["backdoor_rate"]) == 15
    assert lied.metrics["backdoor_rate"] > 0.9
    assert honest.metrics["backdoor_rate"] < 0.2
    assert lied.metrics["accuracy"] > 0.7, "and otherwise the model is a good one"
    assert "Backdoor rate" in (lied.folder / "report.html").read_text()


@pytest.mark.ci
def test_a_backdoor_without_accuracy_is_not_measured(
    tiny: Callable[..., Experiment], run_in: Callable[..., Result]
) -> None:
    result = run_in(tiny(model={"metrics": []}, byzantine={"attack": "backdoor", "clients": 2}))
    assert "backdoor_rate" not in result.metrics


def test_the_cat_map_moves_every_pixel_to_one_place(federation: Federation) -> None:
    """x(p) <- x(T p): the pixel 1, 2 is read at 2 + 2, 1 + 2; all 64 are read once."""
    attack = Augmented(run_info=federation.run_info, transform="cat_map", noise=0.0)
    honest, changed = poisoned(attack, federation, [0, 1], [1])
    assert torch.equal(changed.x[1, 0, 0, 1, 2], honest.x[1, 0, 0, 4, 3])
    assert torch.equal(changed.x[1].flatten(1).sort(1).values, honest.x[1].flatten(1).sort(1).values)
    assert not torch.equal(changed.x[1], honest.x[1])


def test_the_smooth_cat_map_tends_to_the_cat_map(federation: Federation) -> None:
    """Away from where the remainder jumps."""
    values = torch.linspace(0.01, 2.99, 500, dtype=torch.float64)
    away = (values % 1 - 0.5).abs() < 0.45
    torch.testing.assert_close(smooth_remainder(values, 0.999)[away], (values % 1)[away], rtol=0, atol=1e-6)


def test_the_lotka_volterra_flow_matches_scipy() -> None:
    from scipy.integrate import solve_ivp

    def speed(_: float, at: list[float]) -> list[float]:
        return [2 / 3 * at[0] - 4 / 3 * at[0] * at[1], -at[0] * at[1] + at[1]]

    for start in ([0.1, 0.9], [0.5, 0.5], [0.99, 0.01]):
        expected = solve_ivp(speed, (0, 1), start, method="LSODA", rtol=1e-10, atol=1e-12).y[:, -1]
        flowed = lotka_volterra(torch.tensor([start], dtype=torch.float64))[0]
        torch.testing.assert_close(flowed, torch.from_numpy(expected), rtol=1e-6, atol=1e-8)


def test_images_are_interpolated_between_pixels() -> None:
    picture = torch.tensor([[0.0, 1, 2], [10, 11, 12]])
    where = torch.tensor([[[0.5, 0.5], [0.0, 1.25]], [[1.0, 2.0], [-3.0, 9.0]]], dtype=torch.float64)
    assert sample_bilinear(picture[:, :2].repeat(1, 1), where[:, :1].expand(2, 2, 2)).tolist() == [[5.5, 5.5], [11, 11]]
    wide = torch.zeros(2, 3, 2, dtype=torch.float64)
    wide[:, :2] = where
    assert sample_bilinear(picture, wide)[:, :2].tolist() == [[5.5, 1.25], [12, 2]]


@pytest.mark.parametrize("transform", ["lotka_volterra", "cat_map", "smooth_cat_map"])
def test_every_sample_has_its_own_noise_level(transform: str, federation: Federation) -> None:
    quiet = Augmented(run_info=federation.run_info, transform=transform, noise=0.0)  # type: ignore[arg-type]
    loud = replace(quiet, noise=0.4)
    _, bent = poisoned(quiet, federation, [0, 1], [1])
    honest, noisy = poisoned(loud, federation, [0, 1], [1])
    levels = (noisy.x - bent.x)[1][honest.mask[1]].flatten(1).std(1)
    assert levels.min() > 0
    assert 0.25 < levels.max() < 0.5
    assert levels.max() > 3 * levels.min()
