"""SPSA with shared directions: rules and attacks on the derivatives, with a server and in gossip."""

from dataclasses import dataclass, replace
from itertools import zip_longest

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from simulated_cluster import simulate

from fedgen import Experiment, registry, replay, resume, stress
from fedgen.aggregation.median import Median
from fedgen.errors import FedgenError, SettingError
from fedgen.federation import Federation
from fedgen.federation.notes.collect import notes
from fedgen.migrations.identity import decisive_settings
from fedgen.server.store import checkpoint
from fedgen.server.store.logs import read_lines
from fedgen.spsa.gossip.commutative_step import add_units
from fedgen.spsa.gossip.flooding import Flood, Hop
from fedgen.spsa.gossip.shared_directions import build_round_message, decide_round, find_moves_with_rule
from fedgen.spsa.perturbed_losses import GroupedProbe, ModuleProbe
from fedgen.spsa.replica import Replica
from fedgen.spsa.shared_directions import decode, encode, read_derivatives
from fedgen.spsa.update_log import read_records
from fedgen.training.batches import draw_batches

PEERS, SAMPLES = 7, 8
FLAG = {"rule": {"name": "flag", "form": "weighted"}, "f": 2}
MODES = ["star", "gossip"]


def experiment(mode="star", method=None, rounds=6, **changes):
    method = {"name": "spsa", "shared": True, "samples": SAMPLES, "eps": 0.01, **(method or {})}
    tables = {
        "data": {"clients": PEERS, "partition": "iid"},
        "model": {"name": "logistic"},
        "training": {"method": method, "optimizer": {"lr": 0.05}, "batch_size": 16},
        "federation": {"mode": mode, "rounds": rounds, "evaluate_every": rounds},
        "runtime": {"backend": "serial"},
        "tracking": {"report": False},
    }
    tables["federation"] |= {"cohort": 1.0} if mode == "star" else {}
    tables |= {"gossip": {"topology": {"name": "k_regular", "degree": 4}}} if mode == "gossip" else {}
    return Experiment(**{name: tables.get(name, {}) | changes.get(name, {}) for name in tables | changes})


def logged(result):
    return [record.received.numbers for record in read_records((result.folder / "updates.log").read_bytes())]


def model_of(result):
    return torch.cat([value.flatten() for value in load_file(result.folder / "model.safetensors").values()])


def events(result, kind):
    return [each for each in read_lines(result.folder / "events.jsonl") if each["event"] == kind]


def assert_agree(result, honest):
    models = checkpoint.load_newest(result.folder)[0].state["model"][list(honest)].view(torch.int32)
    assert (models == models[0]).all()
    assert replay(result.folder).confirmed


def test_the_default_encoding_depends_on_shared_and_older_files_keep_their_identity():
    assert experiment().training.method.params["code"] == "log8"
    own = Experiment(training={"method": "spsa"})
    assert decisive_settings(own.model_dump())["training"]["method"]["code"] == "int8"
    assert "shared" not in decisive_settings(own.model_dump())["training"]["method"]


@pytest.mark.ci
@given(
    st.sampled_from(["log8", "sign", "float32"]),
    st.lists(st.floats(width=32, allow_subnormal=False), min_size=1, max_size=8),
)
@settings(max_examples=100)
def test_quantised_derivatives_are_finite_and_survive_a_second_quantisation(recipes, code, values):
    recipe = recipes[code]
    numbers = encode(recipe, torch.tensor([values]))
    assert np.isfinite(decode(recipe, numbers)).all()
    assert np.array_equal(encode(recipe, torch.from_numpy(decode(recipe, numbers))), numbers)
    assert np.array_equal(read_derivatives(recipe, torch.from_numpy(numbers)), decode(recipe, numbers))


@pytest.fixture(scope="module")
def recipes():
    return {code: Federation(experiment(method={"code": code})).method.recipe for code in ("log8", "sign", "float32")}


@pytest.mark.ci
def test_a_step_is_the_aggregate_of_the_projected_gradients(run_in):
    """The reference is autograd on full batches, the coordinate-wise median, and a plain sum of directions."""
    setting = experiment(
        method={"code": "float32"}, rounds=1, training={"batch_size": 1000}, aggregation={"rule": "median"}
    )
    federation = Federation(setting)
    start = federation.method.initial_state(0)["model"]
    replica = Replica.from_initial(federation.method.recipe, start)
    above, below = replica.copy_perturbed(0, np.array([3]))[0].unbind(1)
    directions = (above - below).sign()
    gradients = []
    for shard in federation.shards:
        weights = start.clone().requires_grad_()
        outputs = federation.dataset.x[shard].flatten(1) @ weights[:640].view(10, 64).T + weights[640:]
        gradients += torch.autograd.grad(
            torch.nn.functional.cross_entropy(outputs, federation.dataset.y[shard]), weights
        )
    median = (torch.stack(gradients) @ directions.T).median(0).values
    result = run_in(setting)
    torch.testing.assert_close(torch.tensor(logged(result)[0][0]), median, atol=2e-3, rtol=0)
    reached = checkpoint.load_newest(result.folder)[0].state["model"]
    torch.testing.assert_close(reached, start - 0.05 * median @ directions / SAMPLES, atol=1e-4, rtol=0)


@pytest.mark.ci
@pytest.mark.covering_set
@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.parametrize("model", [{"name": "mlp", "hidden": [4]}, {"name": "cnn", "channels": [2, 3], "padding": 1}])
def test_the_grouped_probe_measures_what_the_module_does(model, shared):
    method = {"code": "float32", "samples": 11, "shared": shared}
    data = {"partition": {"name": "dirichlet", "alpha": 0.3}}
    federation = Federation(experiment(method=method, model=model, data=data, training={"engine": "stacked"}))
    start = federation.method.initial_state(0)["model"]
    block = federation.block(torch.arange(3), start, {}, 5)
    batches = draw_batches(block, int(block.counts.median()), None, 1)  # so that one client has fewer samples
    grouped, plain = (
        probe.measure(Replica.from_initial(federation.method.recipe, probe.load(start)), block, batches, lambda _: None)
        for probe in (GroupedProbe(federation.learner.model), ModuleProbe(federation.learner.trainer))
    )
    np.testing.assert_allclose(grouped[0], plain[0], atol=1e-4)
    np.testing.assert_allclose(grouped[1], plain[1], atol=1e-5)


@pytest.mark.ci
def test_the_download_and_the_log_do_not_grow_with_the_clients(run_in):
    for clients in (PEERS, 30):
        clock = {"uplink_mbps": 8e-6, "downlink_mbps": 8e-6}  # one byte per second
        result = run_in(experiment(rounds=2, data={"clients": clients}, virtual_time=clock), str(clients))
        assert [numbers.shape for numbers in logged(result)] == [(1, SAMPLES)] * 2
        first = result.records[0]
        assert (first.bytes.up, first.bytes.down) == (clients * SAMPLES, clients * (4 + 4 + 1 + SAMPLES))
        assert first.simulated_s == pytest.approx(2 * SAMPLES)


@pytest.mark.ci
@pytest.mark.parametrize("mode", MODES)
def test_an_attack_scales_the_derivatives_and_the_rule_sees_it(mode, run_in):
    def run(name, scale, **tables):
        byzantine = {"clients": [0, 1], "attack": {"name": "sign_flip", "scale": scale}}
        return run_in(experiment(mode, rounds=1, byzantine=byzantine, **tables), name)

    recipe = Federation(experiment()).method.recipe
    small, large = (decode(recipe, logged(run(str(scale), scale))[0]) for scale in (256.0, 1024.0))
    assert np.linalg.norm(large) / np.linalg.norm(small) == pytest.approx(4, rel=0.15)
    result = run("flag", 256.0, aggregation=FLAG)
    weights = result.records[0].aggregation
    assert (weights["byzantine"], weights["exclusion_recall"]) == (0, 1)
    assert weights["honest"] > 0.5 < weights["honest_cosine"]
    assert sorted(events(result, "aggregated")[0]["clients"]) == list(range(PEERS))


@pytest.mark.ci
@pytest.mark.parametrize("mode", MODES)
def test_messages_that_are_not_finite_or_malformed_change_nothing(mode, run_in):
    attacks = [{"name": "garbage", "kind": kind} for kind in ("nan", "inf", "weight_huge")] + ["forged"]
    rule = {"rule": "trimmed_mean", "f": 1}
    fast = {"gossip": {"hops": 4}} if mode == "gossip" else {}
    results = [
        run_in(
            experiment(mode, rounds=2, aggregation=rule, byzantine={"clients": [0], "attack": each}, **fast), str(at)
        )
        for at, each in enumerate(attacks)
    ]
    for result in results:
        assert [record.clients.rejected for record in result.records] == [1, 1]
        assert torch.equal(model_of(result), model_of(results[0]))


@pytest.mark.ci
@pytest.mark.parametrize("mode", MODES)
def test_the_norm_limit_applies_to_the_derivatives(mode, run_in):
    byzantine = {"clients": [0], "attack": {"name": "garbage", "kind": "huge"}}
    result = run_in(experiment(mode, rounds=2, byzantine=byzantine, aggregation={"norm_limit": 100.0}))
    assert [each["client"] for each in events(result, "rejected")] == [0, 0]
    assert model_of(result).abs().max() < 1


@pytest.mark.ci
@pytest.mark.parametrize(
    "tables",
    [
        {"aggregation": {"rule": "auto"}},
        {"aggregation": {"rule": {"name": "fltrust", "root_samples": 32}}, "method": {"pool": 12}},
        {"aggregation": FLAG, "method": {"directions": "normal", "code": "sign", "hash_every": 2}},
    ],
    ids=["memory", "root", "sign"],
)
def test_replay_newcomers_resume_and_a_cluster_reach_the_same_state(tables, run_in, monkeypatch):
    tables = {**tables, "faults": {"newcomers": [3], "loss": 0.1}, "byzantine": {"clients": 1, "attack": "alie"}}
    whole = run_in(experiment(**tables))
    assert replay(whole.folder).sha256 == whole.sha256
    assert [each["clients"] for each in events(whole, "newcomers")] == [[PEERS - 1]]
    assert resume(run_in(experiment(rounds=4, **tables), "half").folder, rounds=6).sha256 == whole.sha256
    simulate(monkeypatch, nodes=2)
    assert run_in(experiment(**tables, runtime={"backend": "ray"}), "cluster").sha256 == whole.sha256


@pytest.fixture(scope="module")
def federations():
    rules = {"flag": FLAG, "trimmed_mean": {"rule": "trimmed_mean", "f": 2}, "mean": {}}
    return {name: Federation(experiment("gossip", aggregation=rule)) for name, rule in rules.items()}


@pytest.mark.ci
@settings(max_examples=25)
@given(
    st.sampled_from(["flag", "trimmed_mean", "mean"]),
    st.sampled_from(["signs", "normal"]),
    st.sampled_from([0, 0.3, 0.7]),
    st.integers(0, 2**32),
)
def test_any_delivery_of_late_lost_and_conflicting_messages_gives_equal_bits(
    federations, rule, distribution, loss, seed
):
    """The reference applies one aggregate per round, in order. The largest numbers make the mean wrap around."""
    federation, random = federations[rule], np.random.default_rng(seed)
    recipe = replace(federation.method.recipe, distribution=distribution)
    reference = Replica.from_initial(recipe, torch.from_numpy(random.normal(size=40)).float())
    weights, flood = reference.weights.repeat(PEERS, 1), Flood.empty(PEERS, SAMPLES)
    ring = np.arange(PEERS)
    receivers, senders = np.tile(ring, 2), np.concatenate([np.roll(ring, 1), np.roll(ring, -1)])
    round = 0
    while round < 3 or len(flood.steps):
        if round < 3:
            origins = np.flatnonzero(random.random(PEERS) < 0.9)
            conflicts = random.random(len(origins)) < 0.2
            places = np.repeat(np.arange(len(origins)), 1 + conflicts)
            partners = np.where(np.diff(places, prepend=-1) == 0, -1, 1) * conflicts[places]
            contents = decode(recipe, random.integers(-127, 128, (len(places), SAMPLES)).astype(np.int8))
            applied = np.pad(flood.counted, ((0, 0), (0, len(places))))
            flood = flood.with_messages(round, origins[places], partners, contents)
            if (~conflicts).any():
                decision = decide_round(federation, recipe, round, origins[~conflicts], contents[partners == 0])
                reference.apply(round, build_round_message(federation, recipe, decision))
        else:
            applied = flood.counted
        flood = flood.advance(Hop(receivers, senders, random.random(2 * PEERS) < loss, np.zeros(2 * PEERS, bool), 1))
        moves = find_moves_with_rule(federation, recipe, reference.grid, flood, applied)
        directions = np.tile(np.arange(SAMPLES), len(moves.steps))
        add_units(recipe, reference.grid, weights, moves.steps.repeat(SAMPLES), directions, moves.select_units(ring))
        flood, round = flood.without_finished(np.ones(PEERS, bool), whole_steps=True), round + 1
    assert (weights.view(torch.int32) == reference.weights.view(torch.int32)).all()


@pytest.mark.release
@pytest.mark.parametrize(
    "byzantine",
    [{"attack": "alie", "per_neighbour": True}, {"attack": "sign_flip"}, {"attack": "forged", "start": 3}],
    ids=["conflicting", "false", "forged"],
)
def test_peers_agree_and_resume_despite_faults_and_attacks(byzantine, run_in, monkeypatch):
    setting = experiment(
        "gossip",
        aggregation={"rule": "median", "f": 1},
        byzantine={"clients": [0], **byzantine},
        faults={"loss": 0.3, "late": 0.1, "churn": 0.1, "away": 2, "newcomers": [4]},
        federation={"evaluate_every": 3},
        runtime={"checkpoint_every": 1},
    )
    whole = run_in(setting)
    assert whole.records[2].metrics["consensus_distance"] > 0
    assert_agree(whole, range(1, PEERS))
    max((whole.folder / "checkpoints").iterdir()).unlink()
    (whole.folder / "result.json").unlink()
    assert resume(whole.folder).sha256 == whole.sha256
    assert_agree(resume(whole.folder, rounds=8), range(1, PEERS))
    simulate(monkeypatch, nodes=2)
    assert run_in(setting.replace(runtime={"backend": "ray"}), "cluster").sha256 == whole.sha256


@pytest.mark.ci
def test_with_as_many_hops_as_the_diameter_it_equals_the_server_mode(run_in):
    tables = {"method": {"commutative": True}, "aggregation": FLAG, "byzantine": {"clients": 2, "attack": "ipm"}}
    gossip = run_in(experiment("gossip", gossip={"topology": "ring", "hops": 3}, **tables), "gossip")
    assert torch.equal(model_of(gossip), model_of(run_in(experiment(**tables))))


@pytest.mark.ci
@pytest.mark.parametrize("mode", MODES)
def test_a_round_with_too_few_messages_is_skipped(mode, run_in):
    faults = {"churn": 0.9, "away": 1, "churn_rounds": [2, 3]}
    result = run_in(experiment(mode, aggregation=FLAG, faults=faults))
    skipped = [record.round for record in result.records if record.skipped]
    assert skipped == [each["round"] for each in events(result, "skipped")] != []
    assert len(logged(result)) == 6 - len(skipped)
    assert replay(result.folder).confirmed


@pytest.mark.release
@pytest.mark.parametrize("mode", MODES)
def test_every_rule_and_every_attack_gives_a_log_that_replays_or_is_refused(mode, run_in):
    refused = set()
    attacks = [name for name in registry.members("attack") if name != "gradient_ascent"]  # SPSA has no gradients
    for rule, attack in zip_longest(registry.members("rule"), attacks):
        tables = {"aggregation": {"rule": rule or "krum", "f": 1}, "data": {"clients": 8, "validation": 0.2}}
        byzantine = {"clients": 1, "attack": attack or "alie"}
        try:
            result = run_in(experiment(mode, rounds=2, byzantine=byzantine, **tables), f"{rule}-{attack}")
        except SettingError:
            refused.add(rule)
            continue
        assert len(logged(result)) == 2, (rule, attack)
        assert replay(result.folder).confirmed, (rule, attack)
    assert refused == {
        "centred_clipping",
        "fldetector",
        "learned_weights",
        *(["fltrust", "foolsgold"] if mode == "gossip" else []),
    }


@pytest.mark.release
@pytest.mark.parametrize("mode", MODES)
def test_a_stress_test_distinguishes_a_robust_rule_from_the_mean(mode, tmp_path):
    setting = experiment(mode, {"samples": 16}, 15, training={"optimizer": {"lr": 0.5}})
    setting = setting.replace(gossip={"hops": 2}) if mode == "gossip" else setting
    result = stress(setting, rules=["trimmed_mean"], attacks=["ipm"], out=tmp_path, runs_at_once=1)
    assert result.scores["trimmed_mean"]["ipm"].values[0] > result.undefended["ipm"].values[0] + 0.2


@dataclass(frozen=True, kw_only=True)
class Remembering(Median):
    def aggregate(self, rows, weights, context):
        return replace(super().aggregate(rows, weights, context), memory={"calls": torch.ones(1)})


@pytest.mark.parametrize(
    ("mode", "tables", "message"),
    [
        ("star", {"method": {"shared": False}, "aggregation": FLAG}, "training.method.shared = true"),
        ("star", {"method": {"audit_every": 4}}, "audit_every.*shared = true"),
        ("star", {"method": {"code": "int8"}}, "log8"),
        ("star", {"aggregation": {"rule": "centred_clipping"}}, "other directions"),
        ("star", {"privacy": {"sums": "secure"}}, "privacy.sums"),
        ("gossip", {"aggregation": {"wrappers": ["variance_correction"]}}, "variance_correction"),
        ("gossip", {"aggregation": {**FLAG, "wrappers": ["history"]}}, "history.*memory"),
        ("gossip", {"aggregation": {**FLAG, "f": 3}}, "needs 7 messages.*only 4 of the 7"),
    ],
)
def test_settings_that_shared_directions_do_not_support_are_refused(mode, tables, message, run_in):
    with pytest.raises(SettingError, match=message):
        run_in(experiment(mode, **tables))


@pytest.mark.ci
def test_a_custom_rule_with_memory_fails_in_gossip(run_in):
    with pytest.raises(FedgenError, match=r"Remembering\.aggregate returns a memory"):
        run_in(experiment("gossip", aggregation={"rule": f"{__name__}:Remembering"}))


@pytest.mark.ci
def test_the_bound_f_counts_all_peers_and_not_the_neighbours(run_in):
    def notes_for(**aggregation):
        tables = {"gossip": {"topology": "ring"}, "byzantine": {"clients": [0, 3], "attack": "ipm"}}
        return " ".join(notes(Federation(experiment("gossip", aggregation=aggregation, **tables))))

    assert "set aggregation.f = 2" in notes_for(rule="median", f=1)
    assert "withstands none" in notes_for()
    assert "with f = 1" in notes_for(rule="auto")
