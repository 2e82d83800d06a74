"""Rules and the wrapper `rare_inputs` against backdoors, in training from scratch on non-IID data.

python -m benchmarks.backdoors [--tiny] [SEED ...] [PART ...]

Parts: rules, attacks, adaptive, settings, cost, unlearning, few_classes, protection. Only the last two have the
filter's `compare_classes`. FEDGEN_DATA_DIR must hold mnist/mnist.npz and cifar10_jpeg/{train,test}/CLASS/*.jpg.
Finished runs are listed in runs/backdoors, and are reused.
"""

from dataclasses import dataclass
from itertools import product
from statistics import mean
from typing import Any

from benchmarks.backdoors.setting import CNN, MLP, RESNET, TRANSFORMER, Measured, Tables, measure, merged
from benchmarks.helpers.harness import Part, run_benchmark, table
from fedgen import registry


def rule(name: str, f: int = 3) -> Tables:
    """Return a defence. `auto` chooses its own f, and the mean has none."""
    bound = {} if name == "auto" else {"f": 0 if name == "mean" else f}
    return {"aggregation": {"rule": name, **bound}}


def filtered(name: str, compare_classes: bool = False) -> Tables:
    """Return a rule behind `rare_inputs`."""
    wrapper = {"name": "rare_inputs", "compare_classes": compare_classes}
    return merged(rule(name), {"aggregation": {"wrappers": [wrapper]}})


def attack(name: str, **parameters: Any) -> Tables:
    return {"byzantine": {"attack": {"name": name, **parameters}}}


MEAN, AUTO, FILTERED = rule("mean"), rule("auto"), filtered("auto")
COMPARING = filtered("auto", compare_classes=True)
NO_ATTACKERS: Tables = {"byzantine": {"clients": 0}}
TWO_CLASSES: Tables = {"data": {"partition": "classes"}}
TWO_SHARDS: Tables = {"data": {"clients": 20, "partition": "shards"}}
SAMPLING: Tables = {"data": {"clients": 50}, "federation": {"cohort": 15}, "byzantine": {"clients": 10}}
GOSSIP: Tables = {
    "federation": {"mode": "gossip", "cohort": None},
    "gossip": {"topology": "complete", "seed_agreement": False},
    "aggregation": {"f": 2},
}

BACKDOORS: dict[str, Tables] = {
    "square": {},
    "checkerboard": attack("backdoor", pattern="checkerboard", size=4, margin=3, corner="top_left", target=6),
    "blended noise": attack("backdoor", pattern="blended", target=8),
    "`dba`": attack("dba", size=4, corner="top_left", target=2),
    "`boost = 5`": attack("backdoor", boost=5.0, target=4),
    "`share = 0.1`": attack("backdoor", share=0.1, target=7),
    "`neurotoxin`": attack("neurotoxin", target=5),
    "`constrained_backdoor`": attack("constrained_backdoor", target=3),
}
ADAPTIVE: dict[str, Tables] = {
    "optimised trigger": attack("backdoor", pattern="optimized"),
    "`constrained_backdoor`, `optimize`": attack("constrained_backdoor", optimize=True),
    "`diluted_backdoor`": attack("diluted_backdoor"),
    "`diluted_backdoor`, masked": attack("diluted_backdoor", boost=1.0, mask=8.0),
    "`neuron_backdoor`": attack("neuron_backdoor"),
}


@dataclass(frozen=True)
class Cells:
    """Measures the cells of a table over the seeds."""

    seeds: list[int]
    tiny: bool

    def runs(self, *changes: Tables) -> list[Measured]:
        return [measure(self.tiny, seed, *changes) for seed in self.seeds]

    def mean(self, name: str, *changes: Tables) -> float:
        return mean(run[name] for run in self.runs(*changes))

    def outcome(self, *changes: Tables) -> str:
        """Return "accuracy (success)", with the success of the worst seed if there are several."""
        success = [run["success"] for run in self.runs(*changes)]
        worst = f" / {max(success):.0f}" if len(success) > 1 else ""
        return f"{self.mean('accuracy', *changes):.1f} ({mean(success):.1f}{worst})"

    def of(self, rows: dict[str, Tables]) -> dict[str, Tables]:
        """Return the rows, or only the last one for the tiny preset."""
        return dict([*rows.items()][-1:]) if self.tiny else rows


def rules(seeds: list[int], tiny: bool) -> str:
    """Every rule with a server against the square, with the MLP. Accuracy (success: mean / worst seed) in %."""
    cells = Cells(seeds, tiny)
    defences = {f"`{name}`": rule(name) for name in registry.places("rule") if name != "monna"}
    defences |= {f"`{name}` behind `rare_inputs`": filtered(name) for name in ("mean", "meamed", "auto")}
    baseline, rows = cells.mean("accuracy", MLP, MEAN, NO_ATTACKERS), {}
    for name, defence in cells.of(defences).items():
        cost = baseline - cells.mean("accuracy", MLP, defence, NO_ATTACKERS)
        rows[cells.mean("success", MLP, defence), name] = (name, cells.outcome(MLP, defence), f"{cost:.1f}")
    return table(("rule", "under attack", "points lost without attackers"), [rows[key] for key in sorted(rows)])


def attacks(seeds: list[int], tiny: bool) -> str:
    """Eight backdoors that do not know the filter. Accuracy (success: mean / worst seed) in %."""
    cells = Cells(seeds, tiny)
    clean = {
        f"{name}, no attackers": merged(BACKDOORS[name], NO_ATTACKERS) for name in ("square", "checkerboard", "`dba`")
    }
    rows = [
        (name, *(cells.outcome(model, defence, backdoor) for model in (MLP, CNN) for defence in (AUTO, FILTERED)))
        for name, backdoor in cells.of(clean | BACKDOORS).items()
    ]
    return table(("attack", "MLP, `auto`", "with the filter", "CNN, `auto`", "with the filter"), rows)


def adaptive(seeds: list[int], tiny: bool) -> str:
    """Backdoors that adapt to the model or to the defence. Accuracy (success: mean / worst seed) in %."""
    cells = Cells(seeds, tiny)
    columns = {
        "MLP, `auto`": (MLP, AUTO),
        "filter and mean": (MLP, filtered("mean")),
        "filter and `auto`": (MLP, FILTERED),
        "filter and `meamed`": (MLP, filtered("meamed")),
        "CNN, filter and `auto`": (CNN, FILTERED),
    }
    clean = {"optimised trigger, no attackers": merged(ADAPTIVE["optimised trigger"], NO_ATTACKERS)}
    rows = [
        (name, *(cells.outcome(*column, backdoor) for column in columns.values()))
        for name, backdoor in cells.of(clean | ADAPTIVE).items()
    ]
    return table(("attack", *columns), rows)


def settings(seeds: list[int], tiny: bool) -> str:
    """The square in other settings. Accuracy (success: mean / worst seed) in %, and the ratio of the CPU times."""
    cells = Cells(seeds, tiny)
    chosen = {
        "MLP": MLP,
        "MLP, 15 of 50 clients per round, 10 attackers": merged(MLP, SAMPLING),
        "MLP, one attacker": merged(MLP, {"byzantine": {"clients": 1}}),
        "MLP, two classes per client": merged(MLP, TWO_CLASSES),
        "MLP, gossip on the complete graph": merged(MLP, GOSSIP),
        "ResNet-8": RESNET,
        "transformer": merged(RESNET, TRANSFORMER),
    }
    rows = []
    for name, setting in cells.of(chosen).items():
        for seed, defence in product(seeds, (AUTO, FILTERED)):  # in turn, so that both see the same load
            measure(tiny, seed, setting, defence)
        ratio = cells.mean("seconds", setting, FILTERED) / cells.mean("seconds", setting, AUTO)
        rows.append((name, cells.outcome(setting, AUTO), cells.outcome(setting, FILTERED), f"{ratio:.2f}"))
    return table(("setting", "`auto`", "with the filter", "CPU time"), rows)


def cost(seeds: list[int], tiny: bool) -> str:
    """Accuracy in % without a backdoor."""
    cells = Cells(seeds, tiny)
    honest = {
        "MLP": MLP,
        "MLP, 15 of 50 clients per round": merged(MLP, SAMPLING),
        "MLP, two classes per client": merged(MLP, TWO_CLASSES),
        "MLP, rotated images": merged(MLP, {"data": {"feature_skew": "rotation"}}),
        "CNN": CNN,
        "CNN, two classes per client": merged(CNN, TWO_CLASSES),
        "ResNet-8": RESNET,
    }
    chosen = {name: merged(setting, NO_ATTACKERS) for name, setting in honest.items()}
    chosen |= {f"MLP, `{name}`": merged(MLP, attack(name, optimize=True)) for name in ("alie", "ipm", "veiled")}
    chosen |= {f"MLP, `{name}`": merged(MLP, attack(name)) for name in ("drift", "mimic", "label_flip", "sign_flip")}
    rows = []
    for name, setting in cells.of(chosen).items():
        alone, behind = ([run["accuracy"] for run in cells.runs(setting, defence)] for defence in (AUTO, FILTERED))
        changes = [after - before for before, after in zip(alone, behind, strict=True)]
        rows.append(
            (name, f"{mean(alone):.1f}", f"{mean(behind):.1f}", f"{mean(changes):+.1f}", f"{min(changes):+.1f}")
        )
    return table(("setting", "`auto`", "with the filter", "difference", "in the worst seed"), rows)


def unlearning(seeds: list[int], tiny: bool) -> str:
    """Unlearning with 500 validation images, with the MLP. Accuracy (success: mean / worst seed) in %."""
    cells = Cells(seeds, tiny)
    repair: Tables = {"data": {"validation": 0.1}, "aggregation": {"unlearning_samples": 4 if tiny else 500}}
    chosen = {name: BACKDOORS[name] for name in ("square", "checkerboard", "blended noise")}
    chosen = {"no attackers": NO_ATTACKERS, **chosen, "`neuron_backdoor`": ADAPTIVE["`neuron_backdoor`"]}
    rows = [
        (name, *(cells.outcome(MLP, defence, repair, backdoor) for defence in (AUTO, FILTERED)))
        for name, backdoor in cells.of(chosen).items()
    ]
    return table(("attack", "`auto` and unlearning", "with the filter too"), rows)


def few_classes(seeds: list[int], tiny: bool) -> str:
    """The MLP with few classes per client. Points lost without attackers (mean / worst seed), then under the square."""
    cells = Cells(seeds, tiny)
    chosen = {
        "15 clients, two classes": merged(MLP, TWO_CLASSES),
        "20 clients, two shards": merged(MLP, TWO_SHARDS),
        "the same, boxes": merged(MLP, TWO_SHARDS, {"data": {"dataset": "boxes-14"}}),
    }
    rows = []
    for name, setting in cells.of(chosen).items():
        unfiltered = [run["accuracy"] for run in cells.runs(setting, NO_ATTACKERS, AUTO)]
        costs = []
        for defence in (FILTERED, COMPARING):
            runs = cells.runs(setting, NO_ATTACKERS, defence)
            losses = [before - run["accuracy"] for before, run in zip(unfiltered, runs, strict=True)]
            costs.append(f"{mean(losses):.1f} / {max(losses):.1f}")
        outcomes = [cells.outcome(setting, defence) for defence in (FILTERED, COMPARING)]
        rows.append((name, f"{mean(unfiltered):.1f}", *costs, *outcomes))
    return table(("setting", "`auto`", "cost, not comparing", "comparing", "square, not comparing", "comparing"), rows)


def protection(seeds: list[int], tiny: bool) -> str:
    """The MLP behind the filter with `compare_classes`. Accuracy (success: mean / worst seed) in %."""
    cells = Cells(seeds, tiny)
    chosen = BACKDOORS | {name: ADAPTIVE[name] for name in ("`diluted_backdoor`", "`neuron_backdoor`")}
    rows = [(name, cells.outcome(MLP, COMPARING, backdoor)) for name, backdoor in cells.of(chosen).items()]
    return table(("attack", "filter and `auto`"), rows)


PARTS: dict[str, Part] = {
    part.__name__: part for part in (rules, attacks, adaptive, settings, cost, unlearning, few_classes, protection)
}

if __name__ == "__main__":
    run_benchmark("backdoors", ("torch", "numpy"), PARTS, PARTS, seeds=3)
