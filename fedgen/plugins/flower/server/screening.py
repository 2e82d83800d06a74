"""Applies the attack, admission and the rule to the training replies of an app, before its strategy sees them.

Without an attack, a rule or an admission limit, no reply is changed, and only models that are not finite are rejected.
Weights named `running_...` are running statistics; in a list of arrays, and as changes, they count as parameters.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import cast

import numpy as np
import torch
from flwr.app import Array, Message
from torch import Tensor

from fedgen.aggregation.admission import Decision, as_sent, decide
from fedgen.clients.attacking import apply_attack, apply_byte_forgery, build_attack_context, find_honest_mean
from fedgen.contracts import Context
from fedgen.errors import SettingError
from fedgen.parameters import Layout, Tensors
from fedgen.plugins.flower import private
from fedgen.plugins.flower.client_app_method import FlowerApp
from fedgen.plugins.flower.messages import (
    WEIGHTS,
    arrays_of,
    encode_like,
    metrics_of,
    payload_bytes,
    vectors_beside_arrays,
)
from fedgen.plugins.flower.server.array_matching import MatchedReply, Matcher
from fedgen.plugins.flower.server.coverage import Coverage
from fedgen.plugins.flower.server.model import ModelArrays, flat_row
from fedgen.plugins.flower.server.outputs import ServerOutputs
from fedgen.plugins.flower.server.reply_kind import ReplyKind, bypasses_arrays
from fedgen.rows import LocalRows
from fedgen.server.rounds.exchange.disarmed_attack import warn_if_disarmed
from fedgen.server.rounds.exchange.rule_events import log_if_cohort_exceeds_f, log_rule_decision
from fedgen.server.rounds.session import Session
from fedgen.settings.conflicts import check_situation
from fedgen.settings.sections import AggregationSection


@dataclass(frozen=True)
class ReplyUpdate:
    """A reply as a change row[d] of the model that its client received. With `is_delta`, it holds the change itself."""

    match: MatchedReply
    model: ModelArrays
    is_delta: bool

    @property
    def row(self) -> Tensor:
        values = flat_row(self.model.layout, self.match.values)
        return values if self.is_delta else values.sub_(self.model.row)

    def write(self, row: Tensor, weight: float | None = None) -> None:
        """Replace the arrays of the reply by those of the change row[d], and optionally its number of examples."""
        content = self.match.reply.content
        values = self.model.layout.view(row) if self.is_delta else self.model.values_after(row)
        for key, record in content.array_records.items():
            for name in list(record):
                if (full := name if len(content.array_records) == 1 else f"{key}/{name}") in values:
                    record[name] = encode_like(record[name], np.asarray(values[full]))
        for metrics in content.metric_records.values():
            metrics.update({name: weight for name in WEIGHTS if name in metrics and weight is not None})


@dataclass
class Screened:
    """The outcome of screening.

    Attributes:
        rejected: Client -> why its reply is withheld.
        aggregation: The rule's diagnostics for each model.
        skipped: Why all replies are withheld, or "".
        models: The number of clients that trained each model.
        statistics: Whether the replies have running statistics.
    """

    rejected: dict[int, str] = field(default_factory=dict)
    aggregation: list[dict[str, float]] = field(default_factory=list)
    skipped: str = ""
    models: list[int] = field(default_factory=list)
    statistics: bool = False

    def add(self, other: Screened) -> None:
        """Include the outcome of another batch of the round."""
        self.rejected |= other.rejected
        self.aggregation += other.aggregation
        self.skipped = self.skipped or other.skipped
        self.models += other.models
        self.statistics |= other.statistics

    @property
    def diagnostics(self) -> dict[str, float]:
        """The means of the rule's diagnostics over the models."""
        names = dict.fromkeys(name for each in self.aggregation for name in each)
        return {name: fmean(each[name] for each in self.aggregation if name in each) for name in names}


class Screening:
    """Screens batches of replies. Without an attack, a rule or a limit, it only rejects models that are not finite."""

    def __init__(self, session: Session, outputs: ServerOutputs) -> None:
        self.session, self.federation, self._outputs = session, session.federation, outputs
        experiment, usual = self.federation.experiment, AggregationSection()
        section, byzantine = experiment.aggregation, experiment.byzantine
        self._has_attack = byzantine.has_attack
        self._has_limit = (section.norm_limit, section.statistics_limit) != (usual.norm_limit, usual.statistics_limit)
        self._has_rule = section.rule.name != "mean" or bool(section.wrappers) or not experiment.weighs_samples
        actors = {"the attack": self._has_attack, "admission": self._has_limit, "the rule": self._has_rule}
        self._actors = [name for name, is_set in actors.items() if is_set]
        self._matcher, self._coverage = Matcher(), Coverage()
        self._reading = ReplyKind(cast(FlowerApp, self.federation.method).replies)
        self._memories: dict[tuple[object, int | None], tuple[Tensors, Tensors]] = {}
        self._partial: MatchedReply | None = None
        self._has_attacked = False

    @property
    def coverage(self) -> str:
        """The note on what is covered, or "" if nothing is."""
        return self._coverage.describe(self._actors, self._reading.kind) if self._coverage.arrays else ""

    @property
    def is_settled(self) -> bool:
        """Whether it is known what the replies are."""
        return self._reading.is_confirmed

    @property
    def is_attack_idle(self) -> bool:
        """Whether there is an attack that has not acted yet."""
        return self._has_attack and not self._has_attacked

    def see_model(self, arrays: Mapping[str, Array]) -> None:
        """Check the last replies against the model that the ServerApp has made of them. Raises SettingError."""
        self._check(noisy_mean=self._outputs.adds_noise)
        partial, self._partial = self._partial, None
        self._check(replies_without_model=partial is not None and bypasses_arrays(partial, arrays))
        self._reading.see_step(arrays)

    def finish(self, arrays: Mapping[str, Array]) -> None:
        """Check the final model, and raise SettingError if no reply has held anything to act on."""
        self.see_model(arrays)
        self._check(replies_without_model=not self._coverage.arrays)

    def see_other_replies(self, kind: str, replies: Iterable[Message]) -> None:
        """Record it if replies to messages of another type than training hold vectors."""
        contents = (reply.content for reply in replies if reply.has_content())
        if self._actors and any(arrays_of(each) or any(vectors_beside_arrays(each)) for each in contents):
            self._coverage.add_bypassing("replies to messages of type", kind)

    def _check(self, **situation: bool) -> None:
        if self._actors and any(situation.values()):
            check_situation(self.federation.experiment, **situation)

    def screen(self, pairs: Sequence[tuple[Message, Message]], one_by_one: bool) -> Screened:
        """Change the replies of (message, reply) pairs in place.

        A rule writes its aggregate into every admitted reply, so that the app's strategy takes the step.
        one_by_one: Whether this is a single reply, and others of its round have come before it.
        """
        screened = Screened()
        if any(private.SECURE_AGGREGATION in message.content for message, _ in pairs):
            self._check(masked_replies=True)
            return screened
        self._check(single_replies=one_by_one)
        matches = sorted((self._matcher.match(*pair) for pair in pairs), key=lambda match: match.client)
        groups = _by_model([match for match in matches if match.values])
        screened.models = list(map(len, groups))
        screened.statistics = any(_layout_of(group[0]).statistics for group in groups)
        if self._actors:
            self._check_form(matches, any(payload_bytes(message) for message, _ in pairs))
            self._coverage.add(matches)
            if groups:
                self._screen_groups(groups, screened)
        else:
            screened.rejected = {each.client: "update is not finite" for each in matches if not _is_finite(each)}
        if pairs and len(screened.rejected) == len(pairs):
            screened.skipped = "no update was admitted"
        return screened

    def _check_form(self, matches: Sequence[MatchedReply], has_payload: bool) -> None:
        """Refuse encoded replies. One that omits much of the model may be partial, which the next model will show."""
        opaque = [match for match in matches if match.bypassing and not match.values]
        is_mixed = bool(opaque) and any(match.values for match in matches)
        is_unseen = any(not match.sent or "bytes" in dict(match.bypassing) for match in opaque)
        self._check(replies_without_model=is_mixed or is_unseen or any(match.is_encoded for match in matches))
        suspects = [match for match in matches if match.omitted and match.bypassing]
        self._partial = next(iter(suspects), None)
        if has_payload and any(match.values and not match.sent for match in matches):
            self._reading.require_setting()

    def _screen_groups(self, groups: list[list[MatchedReply]], screened: Screened) -> None:
        """Screen the replies, which are grouped by the model that their clients trained."""
        state = self.session.run_state
        matches = [match for group in groups for match in group]
        self._reading.see_replies(matches, self._outputs.averages_weights)
        if self._has_rule:
            self._check_groups(groups)

        # 1. Choose the updates that are screened together, which are usually those of one model.
        batches = [self._updates(group) for group in groups]
        if not self._has_rule and not self._has_attack:  # admission alone needs only one row in memory
            batches = [[update] for batch in batches for update in batch]
        elif len(groups) == len(matches):  # personalised models: an attack sees the changes of all clients
            by_form = defaultdict(list)
            for (update,) in batches:
                by_form[_form_of(update.match)].append(update)
            batches = list(by_form.values())
        else:
            self._coverage.is_per_model |= len(groups) > 1

        # 2. Clients may move between models. So each client is linked to the memories of attack and rule from its
        # last batch, and a batch continues with those that most of its clients have. A single batch needs no links.
        earlier = dict(self._memories)
        for updates in batches:
            form = _form_of(updates[0].match)
            keys = [(form, update.match.client if len(batches) > 1 else None) for update in updates]
            memories_by_id = {id(earlier[key]): earlier[key] for key in keys if key in earlier}
            most_common = Counter(id(earlier[key]) for key in keys if key in earlier).most_common(1)
            state.attack_memory, state.rule_memory = memories_by_id[most_common[0][0]] if most_common else ({}, {})
            if updates[0].model.layout.size:  # else no array that was sent is finite
                self._decide(updates, screened)
            self._memories |= dict.fromkeys(keys, (state.attack_memory, state.rule_memory))

        # 3. The ServerApp's step from the largest group can confirm whether replies are weights or changes.
        if not screened.skipped:
            self._reading.expect_step([match for match in groups[0] if match.client not in screened.rejected])

    def _check_groups(self, groups: list[list[MatchedReply]]) -> None:
        """Raise SettingError if the rule cannot be applied to each model, or if "auto" has misjudged the cohort."""
        experiment, asked = self.federation.experiment, self.federation.unresolved.aggregation
        rule, f, fewest = asked.rule.name, experiment.aggregation.f, len(groups[-1])
        if any(group[0].model is None for group in groups):
            raise SettingError(
                f"aggregation.rule {rule!r} cannot be used: clients receive several models, and their replies do not "
                "show which one they trained; leave the rule out, or send each client only its model"
            )
        if len(groups) > 1 and fewest < (needed := max(2, self.federation.rule.minimum(f))):
            raise SettingError(
                f"aggregation.rule {rule!r} cannot be used: clients train {len(groups)} different models, which are "
                f"aggregated per model; one has {fewest} of the {needed} replies that aggregation.f = {f} needs; "
                f"{'lower aggregation.f, or ' if f and fewest > 1 else ''}leave the rule out"
            )
        if rule == "auto" and not asked.f and fewest < self.federation.rule.minimum(f):
            raise SettingError(
                f'aggregation.rule = "auto" chooses f = {f} for {experiment.data.clients} clients, but {fewest} reply '
                f"in a round; set aggregation.f = {max(1, (fewest - 1) // 4)}"
            )

    def _updates(self, group: list[MatchedReply]) -> list[ReplyUpdate]:
        start = {name: value.astype(group[0].values[name].dtype, copy=False) for name, value in group[0].start.items()}
        model, is_delta = ModelArrays.of_values(start), self._reading.kind == "deltas"
        if is_delta:  # the sign and scale of a change are the app's, so the new statistics are unknown
            model = replace(model, layout=Layout(model.layout.shapes, model.layout.dtype))
        return [ReplyUpdate(match, model, is_delta) for match in group]

    def _decide(self, updates: list[ReplyUpdate], screened: Screened) -> None:
        """Apply the attack, admission and the rule to one batch, and add the outcome to `screened`."""
        federation = self.federation
        state = self.session.run_state
        model = updates[0].model

        # 1. The replies become rows and weights. If all report 0 examples, they count equally.
        clients = torch.tensor([update.match.client for update in updates])
        reported = [metrics_of(update.match.reply.content).get(WEIGHTS[0], 1) for update in updates]
        is_weighted = federation.experiment.weighs_samples and any(reported)
        weights = torch.tensor(reported if is_weighted else [1] * len(updates), dtype=torch.float64)
        context = federation.context(model.row, model.layout, clients, state.round, memory=state.rule_memory)
        rows = torch.stack([update.row for update in updates]).to(model.layout.dtype)

        # 2. The attack changes the rows of Byzantine clients.
        malformed: dict[int, str] = {}
        is_attacked = self._has_attack and bool(federation.byzantine_among(clients, state.round).any())
        if is_attacked:
            rows, weights, malformed = self._attack(updates, rows, weights, context)

        # Whether replies are weights or changes may still be a guess, which matters unless the model is all zeros.
        # If a result depends on a guess that proves wrong, `ReplyKind` ends the run.
        guess_matters = not self._reading.is_confirmed and bool(model.row.any())
        self._reading.was_used |= guess_matters and (is_attacked or self._has_limit)

        # 3. Admission rejects invalid rows. Without a rule, the app's strategy aggregates the others.
        limits = federation.limits(changes=updates[0].is_delta or bool(updates[0].match.counterparts))
        decision = decide(federation.rule, LocalRows(rows, federation.slice_width), weights, context, limits)
        assert decision.admission is not None
        screened.rejected |= decision.admission.also_rejecting(malformed).reasons_by_client(clients)
        if not self._has_rule:
            return

        # 4. The rule needs a quorum.
        quorum = decision.quorum
        honest_mean = find_honest_mean(federation, decision)
        if not quorum.met:
            screened.skipped = (
                f"{quorum.rows} updates were admitted, aggregation needs {quorum.needed} for f = {quorum.f}"
            )
            return
        if quorum.lowered:
            self.session.journal.event("bound_lowered", state.round, reason=quorum.lowered, f=quorum.f)

        # The opposite guess would shift all rows by the model, which does not affect a rule such as the median.
        if guess_matters and not self._reading.was_used:
            shift = -model.row if updates[0].is_delta else model.row
            self._reading.was_used = not _follows_shift(decision, shift)

        # 5. The decision is logged. Every reply then holds the aggregate, so that any mean of them gives it.
        log_if_cohort_exceeds_f(self.session, [clients])
        deviation = {} if honest_mean is None else honest_mean.deviation(decision.aggregation.aggregate)
        rule_summary = log_rule_decision(self.session, decision.context.clients, decision.aggregation)
        screened.aggregation.append(deviation | rule_summary)
        state.rule_memory = decision.aggregation.memory
        for update in updates:
            update.write(decision.aggregation.aggregate)

    def _attack(
        self, updates: list[ReplyUpdate], rows: Tensor, weights: Tensor, context: Context
    ) -> tuple[Tensor, Tensor, dict[int, str]]:
        """Return rows and weights as they arrive, and why messages cannot be decoded; their rows are NaN."""
        federation, state = self.federation, self.session.run_state
        attack_context = build_attack_context(
            federation, replace(context, f=federation.quorum(len(rows)).f), weights, memory=state.attack_memory
        )
        self._has_attacked = True
        warn_if_disarmed(self.session, attack_context.byzantine)
        attacked, claimed, state.attack_memory = apply_attack(
            federation, LocalRows(rows, federation.slice_width), attack_context
        )
        rows = as_sent(attacked.collect(), rows.dtype)
        rows, claimed, malformed = apply_byte_forgery(
            federation, context.layout, state.round, context.clients, rows, claimed
        )
        for position in attack_context.byzantine.nonzero().flatten().tolist():
            updates[position].write(
                rows[position], None if claimed[position] == weights[position] else float(claimed[position])
            )
        rows[list(malformed)] = torch.nan
        return rows, claimed, malformed


def _form_of(match: MatchedReply) -> object:
    return tuple((name, value.shape) for name, value in match.values.items())


def _layout_of(match: MatchedReply) -> Layout:
    return Layout.of_state({name: value.shape for name, value in match.values.items()}, torch.float32)


def _by_model(matches: Sequence[MatchedReply]) -> list[list[MatchedReply]]:
    """Group the replies of the clients that trained the same model, the largest group first."""
    groups = defaultdict(list)
    for match in matches:
        groups[_form_of(match), match.model].append(match)
    return sorted(groups.values(), key=len, reverse=True)


def _is_finite(match: MatchedReply) -> bool:
    """Return whether the model's arrays are finite, except those that were not sent so, such as a mask of -inf."""
    broken = [name for name, value in match.values.items() if not np.isfinite(value).all()]
    return not any(np.isfinite(match.start[name]).all() for name in broken)


def _follows_shift(decision: Decision, shift: Tensor) -> bool:
    """Return whether adding shift[d] to all rows adds it to the aggregate, so that their origin does not matter."""
    shifted = replace(decision, updates=LocalRows(decision.updates.collect() + shift))
    error = shifted.aggregation.aggregate - shift - decision.aggregation.aggregate
    return bool(error.norm() <= 1e-5 * (shift.norm() + decision.aggregation.aggregate.norm()))
