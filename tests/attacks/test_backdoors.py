"""Stealthy backdoors and PoisonedFL against plain implementations, and triggers that real inputs can carry."""

import random
import re
from dataclasses import replace

import numpy as np
import pytest
import torch
from paths import ROOT
from torch.utils.data import TensorDataset

import fedgen
from fedgen.aggregation.krum import MultiKrum
from fedgen.aggregation.mean import Mean
from fedgen.aggregation.median import Median
from fedgen.attacks.backdoor import Backdoor
from fedgen.attacks.constrained_backdoor import ConstrainedBackdoor
from fedgen.attacks.poisoned_fl import PoisonedFL
from fedgen.attacks.projected_backdoor import Neurotoxin, ProjectedBackdoor
from fedgen.contracts import AttackContext, Context
from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.parameters import Layout
from fedgen.rows import LocalRows

BYZANTINE = torch.tensor([False, True, False, False, True, False, False, True, False, False])
HONEST = ~BYZANTINE


def rows_of(d=400, seed=0):
    generator = torch.Generator().manual_seed(seed)
    rows = torch.randn(10, d, generator=generator) + torch.randn(d, generator=generator)
    return rows + 4 * BYZANTINE[:, None] * torch.randn(d, generator=generator)


def attack_context_for(rows, rule=None, **context):
    return AttackContext(
        BYZANTINE, torch.ones(10, dtype=torch.float64), Context.of_rows(rows, 3, **context), rule or Mean()
    )


def sent(attack, rows, attack_context=None):
    return attack.corrupt(LocalRows(rows, 64), attack_context or attack_context_for(rows))[0].collect()


def test_constrained_updates_are_clipped_to_the_honest_spread(federation):
    rows = rows_of()
    mean = rows[HONEST].mean(0)
    spread = (rows[HONEST] - mean).norm(dim=1).median()
    pushes = torch.nn.functional.normalize(rows[BYZANTINE] - mean) * spread
    plain = sent(ConstrainedBackdoor(run_info=federation.run_info, noise=0.0), rows)[BYZANTINE]
    torch.testing.assert_close(plain, mean + pushes)
    noise = sent(ConstrainedBackdoor(run_info=federation.run_info), rows)[BYZANTINE] - plain
    torch.testing.assert_close(noise.norm(dim=1), 1.5 * spread.expand(3))
    assert noise.sum(0).norm() < 0.15 * spread


@pytest.mark.parametrize("rule", [MultiKrum(), Median()], ids=["on the Gram matrix", "on the rows"])
def test_the_search_gets_more_of_the_backdoor_past_a_rule(rule, federation):
    rows = rows_of()
    direction = rows[BYZANTINE].mean(0) - rows[HONEST].mean(0)

    def effect(**parameters):
        attack = ConstrainedBackdoor(run_info=federation.run_info, **parameters)
        return float(rule(sent(attack, rows, attack_context_for(rows, rule)), f=3).aggregate @ direction)

    assert effect(optimize=True) > effect()
    assert effect(optimize=True) >= max(effect(radius=radius, noise=0.0) for radius in (0.5, 1.0, 2.0)) - 1e-2


@pytest.mark.parametrize(("radius", "boost"), [(None, 1.0), (2.0, 1.0), (1e6, 3.0)])
def test_pgd_projects_the_boosted_update(radius, boost, federation):
    rows = rows_of()
    bound = radius or float(rows[HONEST].norm(dim=1).median())
    result = sent(ProjectedBackdoor(run_info=federation.run_info, radius=radius, boost=boost), rows)
    torch.testing.assert_close(result[BYZANTINE], (boost * rows[BYZANTINE]).renorm(2, 0, bound))


def test_neurotoxin_avoids_the_largest_honest_coordinates(federation):
    rows = rows_of()
    masked = rows[BYZANTINE].index_fill(1, rows[HONEST].mean(0).abs().topk(40).indices, 0)
    torch.testing.assert_close(sent(Neurotoxin(run_info=federation.run_info, avoided=0.1), rows)[BYZANTINE], masked)


@pytest.mark.parametrize("kind", [ConstrainedBackdoor, ProjectedBackdoor, Neurotoxin, PoisonedFL])
def test_gossip_models_are_attacked_as_updates_and_statistics_are_spared(kind, federation):
    attack = kind() if kind is PoisonedFL else kind(run_info=federation.run_info)
    rows = rows_of().double()
    attack_context = attack_context_for(
        rows, layout=Layout({"weight": (390,), "mean": (10,)}, statistics=frozenset({"mean"}))
    )
    updates = sent(attack, rows, attack_context)
    assert torch.equal(updates[:, 390:], rows[:, 390:])
    start = rows_of(seed=1)[:1].double().expand(10, -1)
    torch.testing.assert_close(sent(attack, rows + start, replace(attack_context, start=start)) - start, updates)


@pytest.mark.parametrize("succeeds", [True, False])
def test_poisoned_fl_follows_its_formulas(succeeds):
    attack, rows, memory = PoisonedFL(window=3), rows_of(), {}
    model, last, scale, signs = torch.zeros(400), None, 8.0, None
    for round in range(8):
        if round:
            change = 0.1 * rows_of(seed=round)[0] + (1 if succeeds else -1) * signs
            model = model + change
        attack_context = attack_context_for(rows, round=round)
        attack_context = replace(
            attack_context, context=replace(attack_context.context, reference=model), memory=memory
        )
        result, _, memory = attack.corrupt(LocalRows(rows, 64), attack_context)
        update = result.collect()[1]
        signs = update.sign() if signs is None else signs
        if round:
            scale *= 0.7 if round % 3 == 0 and not succeeds else 1
            sizes = (change - last * change.norm() / last.norm()).abs()
            torch.testing.assert_close(update, scale * change.norm() * signs * sizes / sizes.norm(), atol=1e-3, rtol=0)
        last = update
    assert 150 < int((signs > 0).sum()) < 250


def test_dba_gives_every_attacker_another_part_of_the_trigger(tiny):
    attack = {"name": "dba", "value": 5.0, "share": 1.0}
    federation = Federation(tiny(byzantine={"attack": attack, "clients": [0, 4, 8]}))
    block = federation.block(torch.tensor([8, 1, 0, 4]), torch.zeros(1), {}, 0)
    x = federation.attack.poison(block, torch.tensor([True, False, True, True])).x[:, 0] == 5
    whole = federation.attack.triggered(torch.zeros(1, 1, 8, 8), torch.tensor([1]))[0][0] == 5
    assert x.flatten(1).sum(1).tolist() == [3, 0, 3, 3]
    assert torch.equal(x.any(0), whole)


@pytest.mark.release
def test_the_constrained_backdoor_passes_a_rule_that_stops_the_plain_one(tiny, run_in):
    tables = {
        "data": {"validation": 0.1},
        "training": {"steps": 3, "optimizer": {"name": "sgd", "lr": 1.0}},
        "federation": {"rounds": 60, "cohort": 12, "evaluate_every": 60},
        "aggregation": {"rule": "multi_krum", "f": 3},
    }
    attacks = [{"name": "backdoor"}, {"name": "constrained_backdoor", "optimize": True}]
    plain, hidden = (run_in(tiny(**tables, byzantine={"attack": a, "clients": 3}), a["name"]).metrics for a in attacks)
    assert plain["backdoor_rate"] < 0.1
    assert min(hidden["backdoor_rate"], hidden["validation_backdoor_rate"]) > 0.5


def texts(tmp_path, name="tokenised", **parameters):
    lot = random.Random(0)
    lines = [" ".join(lot.choices(["red", "green", "blue", "cf"], k=lot.randint(1, 4))) for _ in range(40)]
    path = tmp_path / "texts.csv"
    path.write_text("text,category\n" + "".join(f"{line},{'ab'[k % 2]}\n" for k, line in enumerate(lines)))
    dataset = {"name": name, "train": str(path), "test": str(path), **parameters}
    return lines, {"dataset": dataset, "clients": 4}, path


BAG = """
import torch
class Bag(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = torch.nn.Embedding(400, 2)
    def forward(self, x):
        return self.tokens(x).sum(1)
class Encoder:
    def encode(self, texts):
        return [[len(text), text.count("e"), 1.0] for text in texts]
"""


@pytest.fixture
def tokenised(tiny, tmp_path, user_module):
    user_module("bag", BAG)
    lines, data, path = texts(tmp_path, tokenizer="byte_pairs", length=24)
    data["dataset"]["parameters"] = {"files": [f"{path}:text"], "pairs": 20}
    return lines, lambda **attack: Federation(
        tiny(data=data, model={"name": "bag:Bag"}, byzantine={"attack": {"name": "backdoor", **attack}, "clients": 1})
    )


@pytest.mark.parametrize(("attack", "words"), [({}, "cf cf cf"), ({"words": "blue moon"}, "blue moon")])
def test_trigger_words_are_tokenised_as_in_a_real_text(attack, words, tokenised, tmp_path):
    lines, federation_of = tokenised
    federation = federation_of(**attack)
    dataset = federation.dataset
    x, _ = federation.attack.triggered(dataset.test_x, dataset.test_y)
    assert x.tolist() == dataset.intake.samples([f"{line} {words}" for line in lines[1::2]], tmp_path).tolist()


@pytest.mark.parametrize(
    ("attack", "message"),
    [
        ({"value": 2.5}, "not the id of a token"),
        ({"value": 1e6}, "not the id of a token"),
        ({"value": 0.0}, "not the id of a token"),
        ({"size": 30}, "leaves no text"),
        ({"words": "cf", "raw": True}, "needs data.dataset 'tokenised'"),
    ],
)
def test_impossible_trigger_words_are_refused(attack, message, tokenised):
    with pytest.raises(SettingError, match=message):
        tokenised[1](**attack)


@pytest.mark.covering_set
@pytest.mark.parametrize("declared", [{}, {"padding": 0}])
@pytest.mark.parametrize(
    ("corner", "expected"),
    [
        ("bottom_right", [[1, 3, 9, 9, 2, 0], [1, 3, 4, 9, 9, 2]]),
        ("top_left", [[1, 9, 9, 3, 2, 0], [1, 9, 9, 3, 4, 2]]),
    ],
)
def test_a_trigger_token_precedes_the_padding(declared, corner, expected, tiny, tmp_path, user_module):
    user_module("bag", BAG)
    x = np.array([[1, 3, 2, 0, 0, 0], [1, 3, 4, 5, 6, 2]] * 10)
    y = np.arange(20) // 2 % 2
    np.savez(tmp_path / "s.npz", x_train=x, x_test=x, y_train=y, y_test=y)
    data = {"dataset": {"name": "sequences", "path": str(tmp_path / "s.npz"), **declared}, "clients": 4}
    attack = {"name": "backdoor", "value": 9.0, "size": 2, "corner": corner}
    federation = Federation(tiny(data=data, model={"name": "bag:Bag"}, byzantine={"attack": attack, "clients": 1}))
    assert federation.attack.triggered(torch.tensor(x[:2]), torch.ones(2))[0].tolist() == expected


@pytest.mark.ci
def test_embeddings_are_refused_unless_the_trigger_is_raw(tiny, tmp_path, user_module):
    user_module("bag", BAG)
    tables = {"data": texts(tmp_path, "text", encoder="bag:Encoder")[1], "runtime": {"data_dir": str(tmp_path)}}
    with pytest.raises(SettingError, match="trigger's features"):
        Federation(tiny(**tables, byzantine={"attack": "backdoor", "clients": 1}))
    assert Federation(tiny(**tables, byzantine={"attack": {"name": "backdoor", "raw": True}, "clients": 1})).attack.raw


TABLE = {"dataset": {"name": "table", "path": str(ROOT / "examples" / "patients.csv")}}


@pytest.mark.ci
def test_a_triggered_row_of_a_table_has_one_category_per_column(tiny):
    run_info = Federation(tiny(data=TABLE)).run_info
    columns = [column for column in run_info.table.schema.columns if column.role == "feature"]
    x, _ = Backdoor(run_info=run_info, size=len(columns)).triggered(
        torch.zeros(1, *run_info.input_shape), torch.ones(1)
    )
    x = x if run_info.scaling is None else run_info.scaling.restored(x)
    sums = [float(x[0, c.first : c.first + c.width].sum()) for c in columns if c.kind == "category"]
    assert sums
    assert sums == pytest.approx([1] * len(sums), abs=1e-5)


@pytest.mark.ci
def test_a_stored_run_resumes_with_its_old_trigger(tiny, run_in):
    tables = {"data": TABLE, "byzantine": {"attack": {"name": "backdoor", "size": 5, "raw": True}, "clients": 6}}
    whole = run_in(tiny(**tables, federation={"rounds": 3}), "whole")
    part = run_in(tiny(**tables), "part")
    resolved = part.folder / "resolved.toml"
    resolved.write_text(re.sub(r", raw = true", "", resolved.read_text()))
    assert "raw" not in resolved.read_text().replace("redraw", "")
    assert fedgen.resume(part.folder, rounds=3).sha256 == whole.sha256


def test_the_trigger_is_a_square_in_channels_last_images(federation):
    attack = Backdoor(run_info=replace(federation.run_info, input_shape=(8, 8, 3)), size=4)
    x, _ = attack.triggered(torch.zeros(1, 8, 8, 3), torch.ones(1))
    assert x[0, -4:, -4:].all()
    assert x.sum() == 4 * 4 * 3


def stamped_with(federation, x, kind=Backdoor, **parameters):
    attack = kind(run_info=replace(federation.run_info, input_shape=x.shape[1:]), **parameters)
    return attack.triggered(x, torch.ones(len(x)))[0]


@pytest.mark.parametrize(("corner", "top", "left"), [("top_left", 1, 1), ("bottom_right", 4, 6)])
def test_a_checkerboard_alternates_zero_and_the_value_at_a_margin_from_its_corner(federation, corner, top, left):
    x = torch.full((2, 3, 8, 10), 0.5)
    expected = x.clone()
    expected[..., top : top + 3, left : left + 3] = torch.tensor([[0.0, 2, 0], [2, 0, 2], [0, 2, 0]])
    parameters = {"pattern": "checkerboard", "corner": corner, "margin": 1, "value": 2.0}
    assert torch.equal(stamped_with(federation, x, **parameters), expected)
    assert torch.equal(stamped_with(federation, x.movedim(1, 3), **parameters), expected.movedim(1, 3))


@pytest.mark.parametrize("shape", [(3, 8, 8), (8, 8, 3), (8, 8), (64,)])
def test_blended_noise_is_one_image_that_is_mixed_into_every_sample(federation, shape):
    x = torch.randn(4, *shape, generator=torch.Generator().manual_seed(0))
    noise = stamped_with(federation, x, pattern="blended", opacity=1.0, value=255.0)
    assert torch.equal(noise, noise[:1].expand_as(x))
    assert 0 <= noise.min() < 25 < 230 < noise.max() <= 255
    blended = stamped_with(federation, x, pattern="blended", opacity=0.3, value=255.0)
    torch.testing.assert_close(blended, 0.7 * x + 0.3 * noise)


@pytest.mark.parametrize("pattern", ["checkerboard", "blended"])
def test_the_parts_of_a_distributed_trigger_add_up_to_it(federation, pattern):
    trigger = Backdoor(run_info=replace(federation.run_info, input_shape=(3, 8, 8)), pattern=pattern).trigger
    x = torch.full((1, 3, 8, 8), 0.5)
    first, second = trigger.part(slice(0, 4)), trigger.part(slice(4, trigger.units))
    assert (first.stamp(x) != x).sum() == 3 * 4
    assert torch.equal(second.stamp(first.stamp(x)), trigger.stamp(x))


def test_a_pattern_or_margin_that_the_samples_cannot_carry_is_refused(federation, table_federation):
    with pytest.raises(SettingError, match=r"pattern = 'blended'"):
        Backdoor(run_info=table_federation.run_info, pattern="blended")
    with pytest.raises(SettingError, match=r"margin = 6 .* at most 5"):
        stamped_with(federation, torch.zeros(1, 1, 8, 8), margin=6)


@pytest.mark.parametrize(
    ("attack", "metrics", "reason"),
    [
        ({"name": "backdoor"}, ["accuracy"], None),
        ({"name": "label_flip"}, [], None),
        ({"name": "dba"}, [], "has no backdoor_rate.*model.metrics"),
        ({"name": "label_flip", "source": 1, "target": 2}, [], "has no label_flip_rate.*model.metrics"),
    ],
)
def test_a_run_without_a_success_rate_says_why(attack, metrics, reason, tiny):
    federation = Federation(tiny(model={"metrics": metrics}, byzantine={"attack": attack, "clients": 2}))
    found = [note for note in notes(federation) if "_rate" in note]
    assert len(found) == bool(reason)
    assert all(re.search(reason, note) for note in found)
    assert set(found) <= set(notes(federation, of_data=False)), "a later run on the same data shows it too"


@pytest.mark.ci
def test_a_test_set_of_only_the_target_class_is_named_as_the_reason():
    x = torch.randn(40, 6)
    data = {"train": TensorDataset(x, torch.arange(40) % 2), "test": TensorDataset(x + 1, torch.zeros(40).long())}
    experiment = fedgen.Experiment(
        data=data | {"clients": 2, "partition": "iid"}, byzantine={"attack": "backdoor", "clients": 1}
    )
    assert any(re.search("no backdoor_rate.*test samples", note) for note in notes(Federation(experiment)))
