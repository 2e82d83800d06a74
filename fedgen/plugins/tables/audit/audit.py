"""`fedgen.audit` and its command: run privacy attacks on a release, and write the page and the JSON file."""

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf
from os import PathLike
from pathlib import Path

import numpy as np
import torch

from fedgen.errors import SettingError
from fedgen.federation import Federation
from fedgen.files.atomic import write_json, write_text, writing
from fedgen.files.keys import get
from fedgen.files.local_path import local_path
from fedgen.files.shared.outages import is_file, read_utf8, unavailable_as_setting_error
from fedgen.files.toml_json import load_toml
from fedgen.judging.roc import Scores
from fedgen.machine.process import one_thread
from fedgen.parameters import Array
from fedgen.plugins.tables.audit.counts import CountsRelease, NoiseLevels, attack_counts, secrets_of
from fedgen.plugins.tables.audit.findings import MODEL, AttackFinding, Copies, copies, of_membership
from fedgen.plugins.tables.audit.groups import Groups, People
from fedgen.plugins.tables.audit.membership_inference import nearness
from fedgen.plugins.tables.audit.page import render
from fedgen.plugins.tables.audit.record import FEW, Attacked, Audit, Released
from fedgen.plugins.tables.audit.releases import measured_noise
from fedgen.plugins.tables.schema import Schema, schema_of
from fedgen.plugins.tables.synthetic.counts import Budget, Counting
from fedgen.plugins.tables.synthetic.drawn_schema import grids_of
from fedgen.plugins.tables.synthetic.fit import FitSettings
from fedgen.plugins.tables.synthetic.row_sampler import RowGenerator
from fedgen.server.run.loop_choice import check_federation, loop_of
from fedgen.server.run.trained.trained_model import trains_generator
from fedgen.server.run.trained.without_gpu import also_without_gpu
from fedgen.server.samples.exported import is_exported
from fedgen.server.samples.trained import (
    GeneratedSamples,
    RunGenerators,
    TrainedGenerator,
    generators_of_run,
    newest_state,
)
from fedgen.server.store.checkpoint import RunState
from fedgen.server.store.file_names import AUDIT, AUDIT_PAGE, EXPERIMENT
from fedgen.server.store.privacy_guarantee import model_guarantee
from fedgen.server.store.stored_run import StoredRun
from fedgen.settings.experiment import Experiment, with_values


@unavailable_as_setting_error()
@also_without_gpu
def audit(run: str | PathLike[str], columns: Sequence[str] = (), out: str | Path | None = None) -> Audit:
    """Attack a run's model or generator, measure its noise, and write audit.html and audit.json.

    Args:
        run: The run folder.
        columns: The columns of a table to attack by attribute inference. Default: those whose names sound most
            sensitive.
        out: The folder for both files. Default: the run folder.

    Returns:
        An `Audit` with the findings, the measured noise and the verdicts.

    Raises:
        SettingError: A column does not exist, the run is cross-silo, or it held out too few samples.
        Unwritable: The files cannot be written.
    """
    folder = Path(run)
    target = folder if out is None else local_path(out)
    if is_exported(folder):
        raise SettingError(f"{folder} is exported, without the data to compare it with; name its run folder")
    if target.is_file():
        raise SettingError(f"--out {str(target)!r} is a file; name a folder, in which two files are written")

    # 1. Load what the run has released: a generator, or else a predictive model.
    run_generators = generators_of_run(folder) if trains_generator(folder) else None
    if run_generators is None:
        _, federation, run_state = newest_state(folder)
    else:
        federation, run_state = run_generators.federation, run_generators.run_state
    if federation.experiment.cross_silo:
        raise SettingError(
            f"{folder}: an audit compares with the samples of the training, and these stay at the sites; audit "
            "a simulation of the experiment"
        )

    # 2. Attack it, and measure its noise unless the attacks have done so.
    groups = Groups.of(federation)
    if run_generators is None:
        attacks = _attack_model(federation, run_state, StoredRun(folder).result.get("saved_peer"), groups, columns)
    else:
        attacks = _attack_generators(run_generators, groups, columns)
    noise, unmeasured_kinds = (attacks.noise, ()) if attacks.noise else measured_noise(federation, run_state.ledger)

    # 3. Report the findings, with remarks on what could not be tested.
    few_others_remark = (
        f"The attacks could be tested on only {len(groups.others):,} people who are not in the data (the attacker "
        "learns from as many others), so that weak leaks are not seen; a run with more test samples shows more."
    )
    unmeasured = [
        f"The noise on the {what} could not be drawn again, and was not measured." for what in unmeasured_kinds
    ]
    audited = Audit(
        run=folder.resolve().name,
        origin=f"the model after {run_state.round:,} rounds" if run_generators is None else run_generators.origin,
        released=_describe_release(StoredRun(folder), federation, run_generators),
        members=len(groups.members),
        others=len(groups.others),
        findings=attacks.findings,
        copies=attacks.copies,
        noise=noise,
        planted=attacks.planted,
        worlds=attacks.populations,
        remarks=(*([few_others_remark] if len(groups.others) < FEW else []), *attacks.remarks, *unmeasured),
        page=target / AUDIT_PAGE,
        duplicates=groups.duplicates,
        statistics=None if run_generators is None else run_generators.membership,
    )
    if audited.verdicts[0].safe is False:
        audited = replace(audited, remedy=_remedy(folder, federation.experiment, audited))

    with writing(target):
        target.mkdir(parents=True, exist_ok=True)
    write_json(target / AUDIT, audited.to_json())
    write_text(audited.page, render(audited))
    return audited


def _remedy(folder: Path, experiment: Experiment, audited: Audit) -> str:
    """Advise the first way of adding noise that a new run of this experiment accepts."""
    advice = "Noise hides individuals: run again with a smaller epsilon, such as"
    if "epsilon" in experiment.training.method.params:
        return f"{advice} training.method.epsilon = 1."
    # The run has resolved these two settings, and with noise their defaults are others.
    written = load_toml(read_utf8(folder / EXPERIMENT)) if is_file(folder / EXPERIMENT) else {}
    weights, engine = get(written, "aggregation.weights"), get(written, "training.engine", "auto")
    experiment = with_values(experiment, aggregation={"weights": weights}, training={"engine": engine})
    for unit in dict.fromkeys([experiment.privacy.unit, "sample", "participant"]):
        with suppress(SettingError):
            check_federation(with_values(experiment, privacy={"epsilon": 1.0, "unit": unit}), begins=True)
            other_unit = "" if unit == experiment.privacy.unit else f' and privacy.unit = "{unit}"'
            return f"{advice} privacy.epsilon = 1{other_unit}."
    blur = "a higher model.networks.blur, " if audited.statistics else ""
    return f"This experiment cannot have differential privacy as it is. Try {blur}fewer rounds or more samples."


def _attack_generators(run: RunGenerators, groups: Groups, columns: Sequence[str]) -> Attacked:
    """Attack a run that has trained a generator."""
    if isinstance(run.generators, RowGenerator):
        attacks = attack_counts(run, run.generators, groups, columns)
    else:
        attacks = by_samples(run, groups, columns)
    return replace(attacks, copies=copies_among(run.trained, groups))


def _attack_model(
    federation: Federation, run_state: RunState, saved_peer: int | None, groups: Groups, columns: Sequence[str]
) -> Attacked:
    """Attack a run that has trained a predictive model."""
    if columns:
        raise SettingError(f"--column {columns[0]!r}: the run has made a model, and no rows with columns")
    remarks = () if run_state.ledger.paid else ("No noise was added: the run has no privacy guarantee to test.",)
    return Attacked((membership_by_loss(federation, run_state, saved_peer, groups),), remarks=remarks)


def _describe_release(run: StoredRun, federation: Federation, generators: RunGenerators | None) -> Released:
    """Describe the release, with the epsilon that its export would state."""
    schema = None if generators is None else generators.trained.schema
    columns = () if schema is None else schema.columns
    privacy = model_guarantee(run.privacy)
    return Released(
        what="model" if generators is None else "samples" if schema is None else "rows",
        columns=tuple(column.name for column in columns if column.role in ("feature", "target", "derived")),
        participants=federation.run_info.clients,
        epsilon=privacy.get("epsilon", {}),
        delta=privacy.get("delta"),
    )


MAX_PEOPLE = 2000
"""The maximum number of samples per group in the nearest-neighbour attack."""

MAX_DRAWN = 20_000
"""The maximum number of rows that the attacker draws."""

FIT = FitSettings(kinds=128, steps=200)

NOT_TESTED = "The generator is a network, and its training is not attacked: no epsilon was tested."
NO_TABLE = "Attribute inference was not tried: fedgen has such attacks only for tables."


def by_samples(run: RunGenerators, groups: Groups, columns: Sequence[str]) -> Attacked:
    """Run membership inference by distance to generated samples and, for tables, attribute inference."""
    if not groups.members.x.is_floating_point():
        raise SettingError("an audit compares samples by their distance, and these samples are token ids")
    near = _membership_by_distance(run, groups)
    schema = run.federation.dataset.schema
    if schema is None or run.federation.dataset.kind != "classes":
        if columns:
            raise SettingError(f"--column {columns[0]!r}: these samples are not rows of a table with a label")
        return Attacked((near,), remarks=(NOT_TESTED, NO_TABLE))
    classes = run.federation.run_info.targets.classes
    generator = refit_mixture(run.trained.sample(MAX_DRAWN, seed=1), schema_of(run.federation.dataset), classes)
    release = CountsRelease.of(generator, groups, classes, np.zeros, NoiseLevels(0.0, inf), seen=f"{MAX_DRAWN:,} rows")
    secrets, remarks = secrets_of(run, release, columns)
    findings = (near, release.membership(), *map(release.inference, secrets))
    return Attacked(findings, remarks=(NOT_TESTED, *remarks))


def _membership_by_distance(run: RunGenerators, groups: Groups) -> AttackFinding:
    """Run membership inference by the distance to the nearest generated sample."""
    members, known, others = (_subsample(each) for each in (groups.members, groups.known, groups.others))
    drawn = torch.from_numpy(np.asarray(run.trained.sample(len(known), seed=0).x, np.float32))
    scores = (nearness(people.x, drawn, known.x) for people in (members, others))
    return of_membership(f"the nearest of {len(known):,} samples", *scores)


def _subsample(people: People) -> People:
    order = torch.randperm(len(people), generator=torch.Generator().manual_seed(0))
    return people.at(order[:MAX_PEOPLE])


def refit_mixture(drawn: GeneratedSamples, schema: Schema, classes: int) -> RowGenerator:
    """Fit a generator with a tractable density to the drawn rows."""
    counting = Counting(grids_of(schema), classes, Budget(0.0))
    sketch = counting.sketch_of(drawn.x)
    with one_thread():
        mixture = counting.mixture(sketch, counting.pair_sums(sketch, drawn.x, drawn.y), FIT, seed=0)
    return RowGenerator(schema, counting.grids, counting.parts(sketch), mixture, drawn.x.shape[1])


def membership_by_loss(
    federation: Federation, run_state: RunState, saved_peer: int | None, groups: Groups
) -> AttackFinding:
    """Run membership inference by the loss, which tends to be lower on training samples.

    Source: S. Yeom et al., Privacy risk in machine learning, CSF 2018, adversary 1.
    """
    state = federation.for_evaluation(run_state.state)
    row = loop_of(federation.experiment).saved_model(federation, run_state, saved_peer)
    scaling = federation.dataset.scaling

    def scores(people: People) -> Scores:
        x = people.x if scaling is None else scaling.scaled(people.x)
        parts = [
            federation.method.evaluate({**state, "model": row}, *(each.to(row.device) for each in part))
            for part in zip(x.split(2_048), people.y.split(2_048), strict=True)
        ]
        if any("loss" not in part for part in parts):
            raise SettingError("an audit compares the losses of individual samples, and this method reports none")
        return -np.asarray(torch.cat([part["loss"] for part in parts]).cpu().double().numpy())

    return of_membership(MODEL, scores(groups.members), scores(groups.others))


def copies_among(generator: TrainedGenerator, groups: Groups) -> Copies:
    """Count copies of real records among as many generated samples as there are training samples."""
    drawn = generator.sample(min(MAX_DRAWN, len(groups.members)), seed=2)

    def rows(x: Array, y: Array) -> list[Hashable]:
        if generator.schema is None:  # without a schema, samples are compared to three decimals
            return [row.tobytes() for row in np.asarray(x, np.float32).reshape(len(x), -1).round(3)]
        return [
            *zip(
                *(cells.astype(str).tolist() for cells in generator.table(GeneratedSamples(x, y)).values()), strict=True
            )
        ]

    people = (rows(each.x.numpy(), each.y.numpy()) for each in (groups.members, groups.others))
    return copies(rows(drawn.x, drawn.y), *people)
