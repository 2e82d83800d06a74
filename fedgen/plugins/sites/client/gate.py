"""Checks a run's requests against the accepted experiment, and the cost of their answers against the ledger."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import isfinite
from typing import Any

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockReport, ExchangeInputs, SentUpdates
from fedgen.clients.evaluate import StateToEvaluate
from fedgen.contracts import Aggregation, Broadcast, Inbox, PrivacyCost
from fedgen.errors import FedgenError
from fedgen.federation import Federation
from fedgen.parameters import Tensors
from fedgen.plugins.sites.client.ledger import (
    ACCEPTED,
    EARLIER,
    EXACT,
    OPENED,
    Allowance,
    Costs,
    SentAnswer,
    SiteLedger,
    composed_epsilon,
    costs_of,
    total_costs,
)
from fedgen.plugins.sites.client.offer import AnsweredBefore, Refused, RunManifest, check_budget, digest_of, require_int
from fedgen.plugins.sites.client.policy import Policy
from fedgen.plugins.sites.client.request import SUM_STEPS, TENSORS, heading
from fedgen.plugins.sites.client.site_file import AllowSection
from fedgen.plugins.tables.synthetic.method import Marginals
from fedgen.wire import DTYPES

EXTRA_ANSWERS = 10
"""The number of distinct answers allowed beyond twice the planned number, as a resumed server repeats some rounds."""

MAX_EXACT_RUNS = 5
"""The limit on answers without noise over all runs of an accepted experiment, as a multiple of one run's limit."""

MAX_MAGNITUDE = 1e30
"""Bound on the values that a server may send when the site adds noise. Sums of larger ones could overflow."""


@dataclass(frozen=True)
class Gate:
    """Checks the requests that site number `client` receives in one run, and what their answers cost.

    `legacy_epsilon` returns the epsilon of runs from before the ledger existed, for which only the total was stored.
    `knows_peers` is set if operators have exchanged the keys of the other sites, which proves that they exist.
    """

    federation: Federation
    client: int
    allow: AllowSection
    ledger: SiteLedger
    legacy_epsilon: Callable[[], float]
    knows_peers: bool

    @cached_property
    def policy(self) -> Policy:
        return Policy.of(self.federation.experiment, self.allow)

    @property
    def requires_noise(self) -> bool:
        return self.policy.requires_noise

    # Requests.

    @property
    def gossips(self) -> bool:
        return self.federation.experiment.federation.mode == "gossip"

    @property
    def secure(self) -> bool:
        return self.federation.experiment.privacy.sums == "secure"

    def members(self, round: int) -> tuple[int, ...]:
        """Return the cohort of a round. The evaluation after the last round has all sites."""
        planned = 0 <= round < self.federation.experiment.federation.rounds
        everyone = not planned or self.federation.method.broadcast(self.initial_state, round).everyone
        return tuple(sorted(torch.cat(self.federation.cohort(round, everyone)).tolist()))

    def check_kind(self, kind: str) -> None:
        """Raise Refused for a kind of request that does not occur in this experiment."""
        if kind == "model" and not self.gossips:
            return
        applies_updates = self.federation.method_traits.replicated and not self.federation.method.setup_rounds
        known: tuple[str, ...]
        if self.gossips:
            known = ("peer trains", "peer merges")
        elif applies_updates:
            known = ("step",)
        else:
            known = ("train", *(SUM_STEPS if self.secure else ()))
        if kind not in (*known, "measure"):
            why = "; in gossip a model leaves its peer only encrypted for its neighbours" if self.gossips else ""
            raise Refused(f"the experiment has requests to {' and '.join(map(repr, known))}, and not to {kind!r}{why}")

    def round(self, head: Mapping[str, Any]) -> int:
        """Return the round of a training request. Raises Refused if this site is not in its cohort."""
        round = require_int(head["round"], "round")
        if round not in self.rounds:
            rounds = self.federation.experiment.federation.rounds
            if -self.federation.method.setup_rounds <= round < rounds:
                raise Refused(f"this site is not in the cohort of round {round}")
            raise Refused(f"round {round} is not in the experiment, which has {rounds} rounds")
        return round

    def sum_round(self, head: Mapping[str, Any]) -> int:
        """Return the round of a step of secure aggregation, which may also be the final evaluation."""
        round = require_int(head["round"], "round")
        return round if round in self.evaluation_rounds else self.round(head)

    def training(self, head: Mapping[str, Any], tensors: Tensors) -> ExchangeInputs:
        """Rebuild a training request from the experiment, taking only tensors from the server. Raises Refused."""
        round = self.round(head)
        sent = {name.removeprefix(TENSORS): value for name, value in tensors.items() if name.startswith(TENSORS)}
        start = tensors["start"]
        model = {"model": start} if start.numel() else {}  # some exchanges send no model
        self.check_state({**sent, **model})
        if (
            self.collects_statistics
            and round > self.rounds[0]
            and all(_identical(self.initial_state[name], sent[name]) for name in sent)
        ):
            raise Refused(f"round {round} needs the counts of earlier rounds, and the server sent none")
        method = self.federation.method
        if isinstance(method, Marginals) and (problem := method.problem_with({**self.initial_state, **sent}, round)):
            raise Refused(f"round {round}: {problem}")
        broadcast = method.broadcast({**self.initial_state, **sent, **model}, round)
        expected = heading(ExchangeInputs(round, broadcast))
        if wrong := sorted(key for key in expected.keys() | head.keys() if expected.get(key) != head.get(key)):
            raise Refused(f"round {round}: the server sent a {wrong[0]!r} that does not match the accepted experiment")
        if sent.keys() != broadcast.tensors.keys() or start.shape != broadcast.start.shape:
            raise Refused(f"round {round}: the server sent tensors that do not match the accepted experiment")
        return ExchangeInputs(round, replace(broadcast, start=start, tensors=sent))

    def measuring(self, head: Mapping[str, Any], tensors: Tensors) -> StateToEvaluate:
        """Validate an evaluation request. In gossip it has no tensors, because each peer evaluates its own model."""
        round = require_int(head["round"], "round")
        if self.requires_noise:
            raise Refused("exact metrics would break the privacy guarantee")
        if round not in self.evaluation_rounds:
            raise Refused(f"the experiment has no evaluation at the sites before round {round}")
        if not self.gossips:
            self.check_state(tensors)
        return StateToEvaluate(round, tensors)

    def check_state(self, tensors: Tensors) -> None:
        """Raise Refused for tensors whose names, types, shapes or values do not fit the state of the method."""
        for name, value in tensors.items():
            initial = self.initial_state.get(name)
            if (
                initial is None
                or initial.dtype != value.dtype
                or (initial.shape != value.shape and not self.collects_statistics)
            ):
                raise Refused(f"the method has no state {name[:40]!r} of this shape and type")
            if self.noisy and not self.collects_statistics and not bool((value.abs().double() <= MAX_MAGNITUDE).all()):
                raise Refused(f"the state {name!r} has numbers that are not finite, or beyond {MAX_MAGNITUDE:g}")

    @property
    def collects_statistics(self) -> bool:
        """Whether the method only collects statistics, so that the shapes of its state change between rounds."""
        return bool(self.federation.method_traits.one_shot)

    @cached_property
    def initial_state(self) -> Tensors:
        """The initial state of the method."""
        return self.federation.method.initial_state(0)

    @cached_property
    def rounds(self) -> list[int]:
        """The rounds in which this site takes part; all rounds if the server draws cohorts by Poisson sampling."""
        federation = self.federation
        rounds = federation.experiment.federation.rounds
        if self.gossips:  # no setup exchange, as peers would see each other's statistics
            return [*range(rounds)]
        every = range(-federation.method.setup_rounds, rounds)
        if federation.privacy_mechanism.fixed_divisor is not None:
            return [*every]
        return [round for round in every if self.client in self.members(round)]

    @cached_property
    def evaluation_rounds(self) -> list[int]:
        """The rounds before which sites evaluate the model and report their metrics.

        With secure aggregation there is a single evaluation, because two sums could differ by one site.
        """
        rounds = self.federation.experiment.federation.rounds
        if (
            self.requires_noise
            or self.federation.run_info.private
            or not len(self.federation.client_tests[self.client])
        ):
            return []
        if self.secure:
            return [rounds]
        first = 1 - self.federation.method.setup_rounds
        every = self.federation.evaluate_every
        return [round for round in range(first, rounds + 1) if round == rounds or round % every == 0]

    def neighbours(self, round: int) -> tuple[list[int], dict[int, float]]:
        """Return the peers that receive this peer's model, and {sender: mixing weight} of those that it merges."""
        weights = self.federation.network.weights(round)
        by_sender = weights.tocsc()
        own_row = slice(weights.indptr[self.client], weights.indptr[self.client + 1])
        receivers = by_sender.indices[by_sender.indptr[self.client] : by_sender.indptr[self.client + 1]]
        senders = dict(zip(weights.indices[own_row].tolist(), weights.data[own_row].tolist(), strict=True))
        return sorted(receivers.tolist()), senders

    # The privacy cost of answers.

    def spent(self, round: int, by_method: Sequence[PrivacyCost], steps: int | None = None) -> tuple[PrivacyCost, ...]:
        """Return an update's privacy cost: `by_method`, plus that of the release after `steps` DP-SGD steps."""
        federation = self.federation
        if round < 0:
            return (*by_method,) if by_method and federation.method.setup_protected else EXACT
        clients = torch.tensor([self.client])
        context = federation.mechanism_context(clients, torch.ones(1).double(), federation.method.layout, round)
        noisy_steps = federation.dp_sgd_steps_per_round if steps is None else steps
        release = federation.privacy_mechanism
        # Linear releases add their noise at the server.
        added = () if release.linear else release.spent(replace(context, steps=noisy_steps))
        return (*by_method, *added) if added else EXACT

    def spent_on(self, inputs: ExchangeInputs, steps: int | None = None) -> tuple[PrivacyCost, ...]:
        return self.spent(inputs.round, self._method_cost(inputs.broadcast, self.noise_contributors), steps)

    @property
    def noise_contributors(self) -> int:
        """The number of sites whose noise is certain to be in what the server sees."""
        return (self.knows_peers and self.federation.run_info.min_clients_per_sum) or 1

    def _method_cost(self, broadcast: Broadcast, participants: int) -> tuple[PrivacyCost, ...]:
        """Return the cost that the method reports for a sum over this number of participants."""
        inbox = Inbox(
            torch.full((participants,), self.client), torch.ones(participants).double(), None, _refuse_aggregation
        )
        return self.federation.method.spent(broadcast, inbox)

    def _planned_cost(self, round: int) -> tuple[PrivacyCost, ...]:
        """Return the planned cost of a round's answer. The method plans with the noise of the smallest sum."""
        method = self.federation.method
        planned = method.planned(round)
        min_clients = self.federation.run_info.min_clients_per_sum
        if planned and self.noise_contributors < min_clients:
            broadcast = method.broadcast(self.initial_state, -method.setup_rounds)
            alone, together = (self._method_cost(broadcast, count)[0].multiplier for count in (1, min_clients))
            planned = tuple(replace(each, multiplier=each.multiplier * alone / together) for each in planned)
        return self.spent(round, planned)

    def check_row(self, row: Tensor, weight: float, round: int) -> None:
        """Raise FedgenError if a noisy update would leak through a non-finite value or through its weight."""
        if not (self.requires_noise or self.plan[round]):
            return
        if not bool(row.isfinite().all()):
            raise FedgenError("the update has numbers that are not finite; lower training.optimizer.lr")
        if weight not in (1, len(self.federation.shards[self.client])):
            raise FedgenError("the weight of the update is neither 1 nor the number of samples, and has no noise")

    @property
    def withholds_metrics(self) -> bool:
        """Whether exact losses stay at the site, as they must under a privacy guarantee."""
        return self.requires_noise or self.federation.run_info.private

    def update_metadata(self, update: SentUpdates | BlockReport) -> dict[str, Any]:
        """Return the metadata that is sent with an update."""
        metrics = {} if self.withholds_metrics else update.metrics
        numbers = {name: [DTYPES[value.dtype], float(value[0])] for name, value in metrics.items()}
        return {"metrics": numbers, "noisy_steps": update.noisy_steps}

    @cached_property
    def plan(self) -> dict[int, Costs]:
        """The planned cost of the answer in each round."""
        return {round: costs_of(self._planned_cost(round)) for round in self.rounds}

    @cached_property
    def planned_costs(self) -> Costs:
        return sum(self.plan.values(), Costs())

    @property
    def noisy(self) -> bool:
        return any(self.plan.values())

    # Limits on all answers together.

    def sent_earlier(self, manifest: RunManifest, count: int) -> list[SentAnswer]:
        """Return ledger entries for `count` answers of a run that began before the ledger existed."""
        rounds = [self.rounds[index % len(self.rounds)] for index in range(count)]
        return [
            SentAnswer(EARLIER, manifest.offer.digest, manifest.run, str(index), round, self._planned_cost(round))
            for index, round in enumerate(rounds)
        ]

    def check_plan(self, run: str) -> None:
        """Raise Refused if the remaining rounds of a run would exceed the site's privacy budget."""
        before = self.ledger.answers()
        answered = {answer.round for answer in before if answer.run == run and answer.noisy}
        remaining_costs = sum((costs for round, costs in self.plan.items() if round not in answered), Costs())
        check_budget(total_costs(before), remaining_costs, self.legacy_epsilon(), self.allow)
        self._site_budget.fits(total_costs(before) + remaining_costs)

    def admit(self, answer: SentAnswer) -> None:
        """Raise Refused if the answer would exceed the privacy budget or the limit on the number of answers."""
        before = self.ledger.answers()
        allowed = self.allow.epsilon
        if answer.exact and allowed is not None:
            raise Refused(f"allow.epsilon = {allowed:g} forbids answers without noise, such as {answer.kind!r}")
        if answer.spent:
            self._check_count(answer)
        if self.secure:
            self._check_one_input(answer)
        if not answer.noisy:
            return
        if not self.run_budget.fits(total_costs([each for each in before if each.run == answer.run] + [answer])):
            raise Refused("this run has spent the privacy budget of its experiment; start a new one")
        if allowed is not None and not self._site_budget.fits(total_costs([*before, answer])):
            raise Refused(f"this answer would bring all runs together above allow.epsilon = {allowed:g}")

    def _check_one_input(self, answer: SentAnswer) -> None:
        """Allow one input per round and accepted experiment. Two sums would reveal the change of this site's input."""
        before = [
            sent
            for sent in self._since_accepted(answer.offer)
            if (sent.kind, sent.round) == (answer.kind, answer.round)
        ]
        if conflicting := [sent for sent in before if sent.request != answer.request or sent.noisy]:
            raise (AnsweredBefore if conflicting[-1].run == answer.run else Refused)(
                f"this site has sent another input for the sum of round {answer.round} of this experiment; have its "
                "operator accept it again, or change experiment.name"
            )

    def record_survivors(self, manifest: RunManifest, round: int, survivors: Sequence[str]) -> None:
        """Record the sites in a sum, `survivors`, in the ledger before the list is signed.

        Raises Refused if the round was aggregated over other sites before, possibly in another run, because the
        difference of the two sums could be the input of one site.
        """
        opened = SentAnswer(OPENED, manifest.offer.digest, manifest.run, digest_of({"left": [*survivors]}), round)
        before = [
            sent for sent in self._since_accepted(manifest.offer.digest) if (sent.kind, sent.round) == (OPENED, round)
        ]
        if any(sent.request != opened.request for sent in before):
            raise Refused(
                f"round {round} of this experiment was aggregated over other sites before; have the site's operator "
                "accept it again, or start another experiment"
            )
        self.ledger.add_once(opened)

    def _since_accepted(self, offer: str) -> list[SentAnswer]:
        """Return the ledger entries of an experiment since an operator last accepted it."""
        of_offer = [sent for sent in self.ledger.answers() if sent.offer == offer]
        accepted = max((position for position, sent in enumerate(of_offer, 1) if sent.kind == ACCEPTED), default=0)
        return of_offer[accepted:]

    def _check_count(self, answer: SentAnswer) -> None:
        """Limit the number of distinct requests. A repeated request reveals nothing new and does not count."""
        same_kind = [sent for sent in self._since_accepted(answer.offer) if sent.kind in (answer.kind, EARLIER)]
        planned = len(self.evaluation_rounds if answer.kind == "measure" else self.rounds)
        max_per_run, max_runs = (
            (1, 1) if self.secure and answer.kind == "measure" else (2 * planned + EXTRA_ANSWERS, MAX_EXACT_RUNS)
        )
        requests_of_run = {sent.request for sent in same_kind if sent.run == answer.run} | {answer.request}
        exact_requests = {sent.request for sent in same_kind if sent.exact} | {answer.request}
        if len(requests_of_run) > max_per_run or (answer.exact and len(exact_requests) > max_runs * max_per_run):
            raise Refused(
                f"this site has answered more distinct requests to {answer.kind!r} than an experiment with {planned} "
                "needs; have its operator accept it again, or start another experiment"
            )

    @cached_property
    def run_budget(self) -> Allowance:
        """The privacy budget that the experiment sets for one run."""
        section = self.federation.experiment.privacy
        costs = self.planned_costs
        target = max(composed_epsilon(costs, section.delta), section.budget if isfinite(section.budget) else 0.0)
        return Allowance(target, section.delta, costs)

    @cached_property
    def _site_budget(self) -> Allowance:
        """The privacy budget of all runs together, less what was spent before the ledger existed."""
        return Allowance((self.allow.epsilon or 0.0) - self.legacy_epsilon(), self.allow.delta, Costs())


def _identical(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors have the same shape and values, with NaN equal to NaN."""
    return first.shape == second.shape and bool(torch.allclose(first, second, rtol=0, atol=0, equal_nan=True))


def _refuse_aggregation() -> Aggregation:
    raise NotImplementedError("a site does not aggregate")
