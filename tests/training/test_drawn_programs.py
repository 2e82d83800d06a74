"""Programs from a grammar train as FedAvg does in plain torch, and report the metrics of `result.model()`.

FEDGEN_PROGRAMS sets their number.
"""

import os
from pathlib import Path

import pytest
import torch
from drawn_programs import OPTIMIZERS, SPLITS, TASKS, Net, Program, destructive, halving
from plain_fedavg import assert_same_state, plain_fedavg

import fedgen

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "pytorch.md"

REFUSALS = {
    'reduction="sum"': lambda program, _: program.task == "summed" and program.path != "compute_loss",
    "changes the shape": lambda program, _: program.state == "resized",
    "in a dictionary": lambda program, _: (program.split, program.path) == ("lists of pairs", "compute_loss"),
    "a token that counts": lambda _, targets: targets.dim() == 2 and (targets == -100).all(1).any(),
}
"""Words that both a refusal and the list of exceptions have -> whether a program and its targets give the reason."""


def experiment_of(program, net, clients, test):
    task = TASKS[program.task]

    def compute_loss(model, batch):
        outputs = model(batch[0])
        return {"loss": task.loss(outputs, batch[1].clone()), "outputs": outputs, "targets": batch[1]}

    def fit(model, loader, context):
        optimizer = context.optimizer(model)
        for _ in range(context.epochs):
            for x, y in loader:
                optimizer.zero_grad()
                task.loss(model(x), y + 1 if task.converts else y).backward()
                optimizer.step()

    metrics = [*[destructive] * ("metric" in program.in_place), *reported(program)]
    training = {"compute_loss": {"compute_loss": compute_loss}, "fit": {"fit": fit}, "loss": {}}[program.path]
    return fedgen.Experiment(
        data={**SPLITS[program.split](clients, test), "validation": 0},
        model={"name": net, "metrics": metrics} | ({} if program.path == "compute_loss" else {"loss": task.setting}),
        training={"optimizer": OPTIMIZERS[program.optimizer][0], "epochs": 2, "batch_size": 16, **training}
        | ({"schedule": halving} if program.has_schedule else {}),
        federation={"rounds": 2, "cohort": 1.0},
        runtime={"backend": "serial"},
        tracking={"report": False},
    )


def reported(program):
    """Return the metrics. `compute_loss` converts no labels, so it has none for those that need a conversion."""
    task = TASKS[program.task]
    return {} if task.converts and program.path == "compute_loss" else task.metrics


@pytest.mark.ci
@pytest.mark.release(unless=["25", "45"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("FEDGEN_PROGRAMS", "50"))))
def test_a_drawn_program_equals_plain_fedavg(seed, tmp_path):
    program = Program.drawn(seed)
    print(program)
    torch.manual_seed(seed)
    task, net = TASKS[program.task], Net(program)
    clients, test = [*map(program.batch, program.sizes)], program.batch(12, is_test=True)
    given = [[each.clone() for each in batch] for batch in (*clients, test)]
    try:
        result = fedgen.run(experiment_of(program, net, given[:-1], given[-1]), tmp_path / "run")
    except fedgen.SettingError as error:
        targets = torch.cat([y for _, y in given])
        if not any(words in str(error) and applies(program, targets) for words, applies in REFUSALS.items()):
            raise
        return
    assert result.state == "completed", result.message
    torch.testing.assert_close(given, [*clients, test], rtol=0, atol=0)

    schedule = halving if program.has_schedule else lambda _: 1
    optimizer = OPTIMIZERS[program.optimizer][1]
    expected = plain_fedavg(
        net, clients, lambda model, batch: task.loss(model(batch[0]), batch[1]), optimizer, schedule=schedule
    )
    trained = result.model()
    assert_same_state(trained, expected, atol=5e-5)
    with torch.no_grad():
        outputs = trained(test[0].clone())
    measured = {
        name: float(each(outputs, test[1].clone())) for name, each in {**reported(program), "loss": task.loss}.items()
    }
    assert {name: result.metrics[name] for name in measured} == pytest.approx(measured, rel=1e-4, abs=1e-6)


def test_the_accepted_refusals_are_documented():
    exceptions = PAGE.read_text().partition("## The exceptions")[2].partition("\n## ")[0]
    assert [words for words in REFUSALS if words not in exceptions] == []
