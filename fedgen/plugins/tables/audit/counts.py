"""The attacks on a run that aggregated the marginal counts of a table."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import sqrt

import numpy as np
import torch
from numpy.typing import NDArray

from fedgen.errors import SettingError, suggest
from fedgen.judging.roc import Scores
from fedgen.machine.process import one_thread
from fedgen.plugins.tables.audit.attribute_inference import Secret, looks_sensitive, of_column, of_label, reconstruct
from fedgen.plugins.tables.audit.findings import (
    GENERATOR,
    ONE,
    SUMS,
    AttackFinding,
    CanaryResult,
    Guessed,
    MeasuredNoise,
    epsilon_shown,
    estimate_multiplier,
    max_epsilon_shown,
    of_membership,
    of_secret,
)
from fedgen.plugins.tables.audit.groups import Groups, People
from fedgen.plugins.tables.audit.membership_inference import (
    Coded,
    Density,
    NeighbouringDatasets,
    Surprise,
    infer_property,
    noise_of_column,
    noise_of_label,
    of_pairs,
    within_bins,
)
from fedgen.plugins.tables.audit.record import Attacked
from fedgen.plugins.tables.synthetic.bins import Pairs
from fedgen.plugins.tables.synthetic.counts import PAIRS, Deviations, SumRelease
from fedgen.plugins.tables.synthetic.fit import FitSettings, MixtureTask, fit_mixture
from fedgen.plugins.tables.synthetic.method import Marginals
from fedgen.plugins.tables.synthetic.row_sampler import RowGenerator
from fedgen.server.samples.trained import RunGenerators

Noisy = Callable[[int], NDArray[np.float64]]

ROWS_PER_COMPONENT, MAX_COMPONENTS, STEPS = 20, 64, 200
"""The size and the fitting steps of the reference generator, which is fitted to non-members."""

PREVALENCE_OFFSET = 0.05
"""The difference in prevalence between the data and each of two candidate populations."""


@dataclass(frozen=True)
class NoiseLevels:
    """The standard deviations of the noise in the summed counts of pairs of bins and of single columns."""

    pairs: float
    columns: float


@dataclass(frozen=True, eq=False)
class CountsRelease:
    """A generator, the counts[groups, D, D] that it was fitted to, and all people encoded by its bins.

    `seen` describes what an attacker with access to the generator observes.
    """

    generator: RowGenerator
    pairs: Pairs
    counts: NDArray[np.float64]
    noise_levels: NoiseLevels
    members: Coded
    known: Coded
    others: Coded
    seen: str = GENERATOR

    @classmethod
    def of(
        cls,
        generator: RowGenerator,
        groups: Groups,
        classes: int,
        noise: Noisy,
        noise_levels: NoiseLevels,
        seen: str = GENERATOR,
    ) -> CountsRelease:
        """Encode the groups and recompute the counts. `noise` draws the noise for a given number of sums."""
        members, known, others = (
            encode_people(generator, each) for each in (groups.members, groups.known, groups.others)
        )
        pairs = Pairs(classes, tuple(column_bins.size for column_bins in generator.bins))
        return cls(
            generator, pairs, counts_of(pairs, members, noise(pairs.size)), noise_levels, members, known, others, seen
        )

    @cached_property
    def density(self) -> Density:
        return Density(self.generator.mixture, self.pairs)

    @cached_property
    def reference(self) -> Density:
        """The attacker's prior without the release: a generator that is fitted to non-members."""
        task = MixtureTask.of(counts_of(self.pairs, self.known, 0.0), 0.0, self.pairs)
        kinds = min(MAX_COMPONENTS, max(1, len(self.known) // ROWS_PER_COMPONENT))
        with one_thread():
            return Density(fit_mixture(task, FitSettings(kinds, STEPS), seed=0), self.pairs)

    # Membership inference.

    def membership(self) -> AttackFinding:
        """Run membership inference by the likelihood ratio of the generator and the reference."""
        people = self.members, self.others
        by_density = [
            self.density.logs(rows) - self.reference.logs(rows) + self._score_within_bins(rows) for rows in people
        ]
        return of_membership(self.seen, *by_density)

    def membership_in(self, seen: str, members: Coded, counts: NDArray[np.float64], deviation: float) -> AttackFinding:
        """Run membership inference on the pairwise counts of these members, such as those of one client."""
        known = counts_of(self.pairs, self.known, 0.0)
        surprise = Surprise(len(members) / len(self.known)).of(counts, known, deviation)
        return of_membership(seen, *(of_pairs(surprise, self.pairs, rows) for rows in (members, self.others)))

    def _score_within_bins(self, rows: Coded) -> NDArray[np.float64]:
        """Score the rows by what the generator reveals about values within a bin."""
        surprise = Surprise(len(self.members) / len(self.known))
        surprises = []
        for column, bins in enumerate(self.generator.bins):
            weights = self._bin_weights(column)
            drawn = len(self.members) * weights[bins.number] / weights.sum() * bins.share
            known = np.bincount(self.known.intervals[:, column], minlength=len(bins.start)).astype(np.float64)
            surprises.append(surprise.of(drawn, known, self.noise_levels.columns))
        return within_bins(surprises, self.generator.bins, rows)

    # Attribute inference.

    def inference(self, secret: Secret) -> AttackFinding:
        """Run attribute inference with the generator, knowing all other attributes of a person."""
        without_release = secret.guess(self.reference, self.members)
        of_members, others = (secret.guess(self.density, rows) for rows in (self.members, self.others))
        return of_secret("inference", self.seen, secret.words, of_members, others, without_release)

    def reconstruction(self, secret: Secret) -> Iterator[AttackFinding]:
        """Reconstruct a column from the generator and from the sums, knowing all other columns."""
        yield self._reconstruction(secret, GENERATOR, self.density.expected(), max(self.noise_levels.pairs, 1.0))
        yield self._reconstruction(secret, SUMS, self.counts, self.noise_levels.pairs)

    def _reconstruction(
        self, secret: Secret, seen: str, counts: NDArray[np.float64], deviation: float
    ) -> AttackFinding:
        prior, prior_of_others = (secret.likely(self.reference, rows) for rows in (self.members, self.others))
        cells, cells_of_others = (secret.cells(self.pairs, rows) for rows in (self.members, self.others))
        deviation *= float(np.sqrt(secret.chosen.sum()))
        solved = reconstruct(cells, secret.counts(self.pairs, counts), prior, deviation)
        has_secret = secret.has(self.members)
        members, without = (Guessed(scores, has_secret) for scores in (solved.secrets, prior))
        others = Guessed(solved.of_others(cells_of_others, prior_of_others), secret.has(self.others))
        return of_secret("reconstruction", seen, secret.words, members, others, without)

    def populations(self, secret: Secret) -> NeighbouringDatasets:
        """Test whether the sums distinguish populations in which the attribute is slightly more or less common."""
        prevalence = float(secret.has(self.members).mean())
        if secret.column is None:
            noise = noise_of_label(self.pairs, self.noise_levels.pairs)
            weights = self.generator.mixture.weights.sum(1).numpy()
        else:
            noise = noise_of_column(self.pairs, secret.column, int(secret.chosen.sum()), self.noise_levels.pairs)
            weights = self._bin_weights(secret.column)
        generated_prevalence = float(weights[secret.chosen].sum() / weights.sum())
        candidates = max(0.0, prevalence - PREVALENCE_OFFSET), min(1.0, prevalence + PREVALENCE_OFFSET)
        return infer_property(secret.words, candidates, generated_prevalence, len(self.members), noise, seed=0)

    def _bin_weights(self, column: int) -> NDArray[np.float64]:
        """Return the generator's weight [bins] of each bin of a column."""
        first, last = self.pairs.offsets[column : column + 2].tolist()
        mixture = self.generator.mixture
        return np.asarray((mixture.weights[..., None] * mixture.distributions[..., first:last]).sum((0, 1)).numpy())


def encode_people(generator: RowGenerator, people: People) -> Coded:
    return Coded.of(generator.grids, generator.bins, people.x.numpy(), people.y.numpy())


def counts_of(pairs: Pairs, rows: Coded, noise: NDArray[np.float64] | float) -> NDArray[np.float64]:
    """Return the co-occurrence counts [groups, D, D] of all pairs of bins, plus the noise."""
    return pairs.matrices(pairs.counts([*rows.bins.T], rows.groups) + noise)


RELEASES = 50_000
"""The number of simulated releases in which a canary record is sought."""

NUMBERS = 30_000_000
"""The approximate maximum of random numbers for these releases."""

AT_ONCE = 1_000_000
"""The number of random numbers that are drawn at a time."""

MEASURED = 100_000
"""The number of noise values whose standard deviation is compared with the ledger."""

MAX_SIMULATED = 8
"""The maximum number of clients whose noise is drawn for one sum. It is scaled up to all clients."""

FIRST = -1000
"""The number of the first simulated exchange. Each number gives independent noise."""


@dataclass(frozen=True, eq=False)
class NoiseSampler:
    """Draws the noise of a run's exchanges again."""

    method: Marginals

    def of_sum(self, size: int) -> NDArray[np.float64]:
        """Return the noise [size] in the summed pairwise counts."""
        clients = self.method.run_info.clients
        simulated = min(clients, MAX_SIMULATED)
        zeros = np.zeros((simulated, size))
        return np.asarray(self._add_noise(zeros, PAIRS, FIRST).sum(0) * sqrt(clients / simulated))

    def of_one(self, size: int) -> NDArray[np.float64]:
        """Return the noise [size] in the counts of one client."""
        return np.asarray(self._add_noise(np.zeros((1, size)), PAIRS, FIRST - 1)[0])

    def scores(self) -> tuple[Scores, Scores]:
        """Return the test statistic [RELEASES] without a canary record, and of the same releases with it.

        The release is the sum or, with noise = "each", the message of one client. The canary changes as many sums as
        the method declares, each by the maximum. Sums are weighted by the inverse of their declared variance.
        """
        released = [*self.method.counting.released]
        max_clients = NUMBERS // (RELEASES * sum(sums.changed for _, sums in released))
        without = np.zeros(RELEASES)
        shift = 0.0
        for number, (phase, sums) in enumerate(released, 2):
            weight = sums.most / sums.deviation**2
            without += weight * self._simulate_releases(phase, sums, max_clients, number * FIRST)
            shift += weight * sums.most * sums.changed
        return without, without + shift

    def measured(self) -> tuple[MeasuredNoise, ...]:
        """Measure the noise of each kind of sum, and compare it with the ledger."""
        charged = {
            spent.what: spent.multiplier
            for round in range(-self.method.setup_rounds, 0)
            for spent in self.method.planned(round)
        }
        kinds = {sums.what: (phase, sums) for phase, sums in self.method.counting.released}
        noise_sources = 1 if self.method.noise == "each" else self.method.run_info.clients
        simulated = min(noise_sources, MAX_SIMULATED)
        kinds_of_noise = []
        for number, (what, (phase, sums)) in enumerate(kinds.items(), 2):
            parts = [(slice(0, MEASURED), sums.deviation)]
            sent = self._add_noise(np.zeros((simulated, MEASURED)), phase, -number * FIRST, parts).sum(0)
            sensitivity = sums.most * sqrt(sums.changed)
            kinds_of_noise.append(
                estimate_multiplier(what, sent * sqrt(noise_sources / simulated), sensitivity, charged[what])
            )
        return tuple(kinds_of_noise)

    def _simulate_releases(self, phase: str, sums: SumRelease, max_clients: int, round: int) -> Scores:
        """Return the total noise [RELEASES] in the sums that a record changes, from up to `max_clients` clients."""
        noise_sources = 1 if self.method.noise == "each" else self.method.run_info.clients
        simulated = max(1, min(noise_sources, max_clients))
        releases = max(1, AT_ONCE // (sums.changed * simulated))
        noise = []
        for number, first in enumerate(range(0, RELEASES, releases)):
            counts = np.zeros((simulated, min(releases, RELEASES - first) * sums.changed))
            parts = [(slice(0, counts.shape[1]), sums.deviation)]
            noise.append(self._add_noise(counts, phase, round - number, parts).sum(0).reshape(-1, sums.changed).sum(1))
        return np.concatenate(noise) * sqrt(noise_sources / simulated)

    def _add_noise(
        self, counts: NDArray[np.float64], phase: str, round: int, parts: Deviations | None = None
    ) -> NDArray[np.float64]:
        """Return counts[participants, c] with the noise with which they are sent."""
        if not self.method.private:
            return counts
        return np.asarray(self.method.add_noise(counts, phase, round, torch.arange(len(counts)), parts))


COLUMNS = 2
"""The number of columns that are attacked by default."""


def secrets_of(run: RunGenerators, release: CountsRelease, columns: Sequence[str]) -> tuple[list[Secret], list[str]]:
    """Return the label and the columns to attack, and a remark for each that cannot be tested."""
    generator = release.generator
    schema = run.federation.dataset.schema
    assert schema is not None
    column_indices = {grid.column.name: index for index, grid in enumerate(generator.grids)}
    label = next(column.name for column in schema.columns if column.role == "target")
    for name in columns:
        if name not in column_indices and name != label:
            raise SettingError(f"--column {name!r}: the generator has no such column; {suggest(name, column_indices)}")
    secrets = {label: of_label(label, run.federation.dataset.targets.names, release.members)}
    for name in columns or looks_sensitive([*column_indices], COLUMNS):
        if name != label:
            index = column_indices[name]
            secrets[name] = of_column(index, generator.grids[index], generator.bins[index], release.members)
    without_secret = []
    for name in (name for name in secrets if not secrets[name]):
        values = release.members.groups if name == label else release.members.bins[:, column_indices[name]]
        if np.bincount(values).max() > len(values) / 2:
            without_secret.append(f"Nearly all people have the same {name}: there is no secret to learn.")
        else:
            without_secret.append(
                f"Too few people share a {name} to say how well it can be guessed: it was not tested."
            )
    return [secret for secret in secrets.values() if secret], without_secret


MAX_RECONSTRUCTED = 200_000
"""The maximum number of people for reconstruction, which needs memory per person and pair of columns."""

MIN_CLIENT_ROWS = 20
"""The minimum number of rows of a client whose counts are attacked."""


def attack_counts(run: RunGenerators, generator: RowGenerator, groups: Groups, columns: Sequence[str]) -> Attacked:
    """Run all attacks on a `marginals` run. Empty `columns` selects those that look most sensitive."""
    method = run.federation.method
    assert isinstance(method, Marginals)
    noise = NoiseSampler(method)
    noise_levels = NoiseLevels(method.counting.pair_noise, method.counting.sketch_noise)
    classes = method.run_info.targets.classes

    # 1. The audit recomputes the summed counts, with new noise of the run's size. These have wider bins than the
    # generator, so the attacks on them use a copy of it with their bins.
    counting, sketch = method.unpack_state(run.run_state.state)
    coarse_generator = generator.joined(counting.bins(sketch))
    release = CountsRelease.of(coarse_generator, groups, classes, noise.of_sum, noise_levels)
    secrets, remarks = secrets_of(run, release, columns)

    # 2. Membership inference, from the generator with its own bins, from the sums, and from one client's counts.
    generator_release = CountsRelease.of(generator, groups, classes, np.zeros, noise_levels)
    findings = [
        generator_release.membership(),
        release.membership_in(SUMS, release.members, release.counts, noise_levels.pairs),
    ]
    findings += _attack_one_client(run, release, noise)

    # 3. Attribute inference and reconstruction, for each secret.
    findings += [release.inference(secret) for secret in secrets]
    if len(release.members) <= MAX_RECONSTRUCTED:
        findings += [finding for secret in secrets for finding in release.reconstruction(secret)]
    else:
        remarks.append(
            f"Reconstruction of a column from the sums was not tried, as there are more than {MAX_RECONSTRUCTED:,} "
            "people; the more there are, the less the sums reveal about each."
        )

    # 4. The noise and a canary record test the epsilon that the ledger claims.
    planted = None
    measured = noise.measured() if method.private else ()
    if method.private:
        claimed = run.run_state.ledger.epsilon(method.delta, "sample")
        planted = planted_record(noise, claimed)
        if method.run_info.repeatable_noise:
            remarks.append(
                'The noise came from experiment.seed (privacy.noise = "repeatable"): an attacker who knows the seed '
                "can subtract it, so it protects nobody."
            )
    else:
        remarks.append("No noise was added to the sums: the run has no privacy guarantee to test.")

    # 5. Property inference asks what the sums reveal about the population, which differential privacy does not hide.
    populations = tuple(map(release.populations, secrets))
    return Attacked(tuple(findings), planted, populations, tuple(remarks), noise=measured)


def _attack_one_client(run: RunGenerators, release: CountsRelease, noise: NoiseSampler) -> Iterator[AttackFinding]:
    """Run membership inference on the counts that the client of median size sends."""
    shards = sorted((shard for shard in run.federation.shards if len(shard) >= MIN_CLIENT_ROWS), key=len)
    if len(run.federation.shards) < 2 or not shards:
        return
    dataset = run.federation.dataset
    rows = shards[len(shards) // 2]
    x = dataset.scaling.restored(dataset.x[rows]) if dataset.scaling else dataset.x[rows]
    members = encode_people(release.generator, People(x, dataset.y[rows]))
    counts = counts_of(release.pairs, members, noise.of_one(release.pairs.size))
    deviation = release.noise_levels.pairs / sqrt(run.federation.run_info.clients)
    yield release.membership_in(ONE, members, counts, deviation)


def planted_record(noise: NoiseSampler, claimed: float) -> CanaryResult:
    """Estimate a lower bound on epsilon with a canary record. `claimed` is the epsilon of the ledger."""
    delta = noise.method.delta
    lacking = any(each.lacking for each in noise.measured())
    shown = epsilon_shown(*noise.scores(), delta)
    return CanaryResult(shown, claimed, delta, RELEASES, max_epsilon_shown(RELEASES, delta), lacking)
