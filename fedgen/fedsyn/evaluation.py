"""Evaluates trained generators by their samples, for the metrics, the notes and the report of a run.

The main metric is TSTR (train on synthetic, test on real): the accuracy on real samples of a classifier that has
learned only from generated ones.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from fedgen.basics.amounts import quote_names
from fedgen.basics.notes import Topic
from fedgen.basics.verdict import Verdict
from fedgen.contracts import Broadcast, ReportContext, RunInfo
from fedgen.contracts.method import CLIENT, EvalData
from fedgen.exhibits import ReportItem
from fedgen.fedsyn import exhibits
from fedgen.generative.gan import is_image
from fedgen.generative.sampling import Generators, join_generators
from fedgen.judging.copying_and_collapse import (
    COLLAPSED,
    PER_CLASS,
    CopyCheck,
    class_spreads,
    describe_copying,
    samples_to_search,
    spread_metrics,
)
from fedgen.judging.fallback import on_device_or_host
from fedgen.judging.judge import SampleEvaluator
from fedgen.models.model import Model
from fedgen.parameters import Tensors
from fedgen.training.learner import Learner

MAX_REPORTED_PEERS = 64
"""In gossip, the report draws its samples from the generators of at most this many peers."""


@dataclass(frozen=True)
class GeneratorEvaluation:
    """Draws samples from generators of the GAN `model`, and passes them to the `evaluator`."""

    evaluator: SampleEvaluator
    model: Model
    run_info: RunInfo

    @property
    def seed(self) -> int:
        """The seed of the samples, which is the same in every round."""
        return self.run_info.streams.seed_for("judged")

    def check_encoder(self) -> None:
        """Embed two random samples, so that a missing or unsuitable encoder fails before training."""
        x = torch.rand(2, *self.run_info.input_shape, generator=torch.Generator().manual_seed(0))
        embed = self.evaluator.embedding(x)
        if embed is not None:
            embed(x)

    def draw_samples(self, generators: Generators, count: int) -> tuple[Tensor, Tensor]:
        """Draw samples [count, ...] and their labels [count]."""
        labels = generators.labels(count, self.seed)
        return generators.draw(self.model, labels, self.seed), labels

    def compute_metrics(self, generators: Generators, eval_data: EvalData) -> dict[str, float]:
        """Return all metrics and the baselines for the test set, and only TSTR for the validation set."""
        samples, labels = self.draw_samples(generators, self.evaluator.wanted(len(eval_data.real_y)))
        return on_device_or_host(partial(self._score, samples, labels, eval_data), self.evaluator.device)

    def _score(self, samples: Tensor, labels: Tensor, eval_data: EvalData, device: torch.device) -> dict[str, float]:
        evaluator = replace(self.evaluator, device=device)
        classes = self.run_info.targets.outputs
        is_test_set = eval_data.first
        if not is_test_set:
            return evaluator.tstr(samples, labels, eval_data.x, eval_data.y, classes).metrics
        real_x, real_y = evaluator.placed(eval_data.real_x, eval_data.real_y)
        reference = evaluator.reference(real_x, real_y, classes)
        metrics = evaluator.against(reference, eval_data.x, eval_data.y, samples, labels).metrics
        metrics |= spread_metrics(samples, labels, eval_data.real_x, eval_data.real_y)
        return metrics | evaluator.baselines(real_x, real_y, eval_data.x, eval_data.y, classes)

    def check_copying(self, generators: Generators, eval_data: EvalData) -> list[str]:
        """Return a note if the generators copy training samples, or if that could not be tested."""
        samples, _ = self.draw_samples(generators, samples_to_search(self.run_info.input_shape))
        check = on_device_or_host(partial(CopyCheck.of, samples, eval_data.real_x, eval_data.x), self.evaluator.device)
        verdict = check if isinstance(check, Verdict) else check.verdict
        if verdict.holds:
            return []
        note = describe_copying(verdict)
        remedy = "do not publish it, and train on more samples or for fewer rounds"
        return [Topic.COPYING.warning(f"{note}; {remedy}") if verdict.fails else note]

    def check_classes(self, generators: Generators, eval_data: EvalData) -> list[str]:
        """Return a warning that names the collapsed classes, unless all have collapsed, which "spread" shows."""
        classes = eval_data.real_y.unique().cpu()
        if len(classes) < 2:
            return []
        labels = classes.repeat_interleave(PER_CLASS)
        samples = generators.draw(self.model, labels, self.seed)
        spreads = [
            each for each in class_spreads(samples, labels, eval_data.real_x, eval_data.real_y) if each.is_reliable
        ]
        collapsed = [each for each in spreads if each.ratio < COLLAPSED]
        if len(collapsed) in (0, len(spreads)):
            return []
        names = quote_names([self.run_info.targets.names[each.label] for each in collapsed])
        return [
            Topic.GAN.warning(
                f"the generator has collapsed in {len(collapsed)} of {len(spreads)} classes, {names}: their samples "
                f"have under {100 * COLLAPSED:.0f} % of the spread of real ones; train longer, or raise model.diversity"
            )
        ]

    def build_report(self, generators: Generators, broadcast: Broadcast, context: ReportContext) -> list[ReportItem]:
        """Return an image grid after every evaluation, and the slower tables only after the last."""
        dataset = context.dataset
        device = self.evaluator.device  # the host, if only workers have GPUs

        def draw(labels: Tensor) -> Tensor:
            return self._run_on_device(partial(generators.draw, labels=labels, seed=self.seed), context)

        items: list[ReportItem] = [exhibits.describe_exchange(generators.count, broadcast, context)]
        if context.round < 0 or context.last:  # the class statistics do not change after the setup exchange
            items += exhibits.report_membership(generators, context, self.evaluator.blur, device)
        if is_image(dataset.input_shape):
            items.append(exhibits.draw_sample_grid(draw, self.model, dataset, context.shows_real_data))
        if not context.last:
            return items
        if len(dataset.classes) > 1 and self.evaluator.classifiers:
            labels = generators.labels(self.evaluator.wanted(context.samples), self.seed)
            items.append(exhibits.tabulate_baselines(self.evaluator.classifiers, context))
            test = dataset.test_x[:], dataset.test_y, len(dataset.classes)
            score = partial(_score_classes, self.evaluator, generators, labels, self.seed, test)
            items.append(exhibits.tabulate_classes(self._run_on_device(score, context), labels, dataset))
        if not self.run_info.cross_silo:  # the server of a cross-silo run has no training samples
            labels = generators.labels(samples_to_search(dataset.input_shape), self.seed)
            items += exhibits.report_copying(draw(labels), dataset, context.shows_real_data, device)
        return items

    def _run_on_device[Result](self, work: Callable[[Model], Result], context: ReportContext) -> Result:
        """Call work(model) in a process that has the training device."""
        if context.on_gpu is None:
            return work(self.model)
        result: Result = context.on_gpu(partial(_call_with_model, work), {})
        return result


def _score_classes(
    evaluator: SampleEvaluator,
    generators: Generators,
    labels: Tensor,
    seed: int,
    test: tuple[Tensor, Tensor, int],
    model: Model,
) -> Tensors:
    """Return each classifier's accuracy by class, given the test samples, their labels and the number of classes."""
    samples = generators.draw(model, labels, seed)

    def score(device: torch.device) -> Tensors:
        return replace(evaluator, device=device).tstr(samples, labels, *test).per_class

    return on_device_or_host(score, model.device)


def _call_with_model[Result](work: Callable[[Model], Result], learner: Learner, _: Tensors) -> Result:
    return work(learner.model)


def collect_honest_generators(
    generators_of: Callable[[Tensors, Tensors], Generators], state: Tensors, context: ReportContext, are_local: bool
) -> Generators:
    """Return the generators for the report: those of the server or the honest clients, or of some honest peers.

    Args:
        generators_of: Returns the generators, given the state of the server or one peer, and the client state.
        state: The state of the server, or the stacked states of all peers.
        context: The round and its participants.
        are_local: Whether the generators are in the client state.
    """
    is_gossip = context.members == "peers"
    participants = context.honest[:MAX_REPORTED_PEERS] if is_gossip else context.honest
    client_state = {}
    if are_local:
        client_state = {**context.block(participants).client_state, CLIENT: participants}
    if not is_gossip:
        return generators_of(state, client_state)
    generators = []
    for position, peer in enumerate(participants.tolist()):
        # Apart from the common tensors, the state has a row for every peer, and the client state for the selected ones.
        peer_state = {name: value if name in context.common else value[peer] for name, value in state.items()}
        peer_client_state = {name: value[position : position + 1] for name, value in client_state.items()}
        generators.append(generators_of(peer_state, peer_client_state))
    return join_generators(generators)
