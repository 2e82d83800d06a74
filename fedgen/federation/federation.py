"""The federation: the `Components` together with samples. Every process can rebuild it from the experiment."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from fedgen import registry
from fedgen.basics import lazy_samples
from fedgen.basics.lazy import lazy_property
from fedgen.basics.reading import Readers
from fedgen.contracts import Attack, Block, Samples
from fedgen.data.embeddings import EncodedInputReader, is_fitted
from fedgen.data.feature_skew import FeatureSkew, skewed
from fedgen.errors import ErrorCollector
from fedgen.federation.adaptation import ATTACKERS_SAMPLES, Adaptation
from fedgen.federation.checks import check_batches, check_targets
from fedgen.federation.client_split import ClientSplit, Holdings, divide_dataset, find_owners, root_of, shuffled_numbers
from fedgen.federation.client_validation import validation_by_client
from fedgen.federation.components import Components
from fedgen.federation.custom_training import personalise_of
from fedgen.federation.pretrained import pin_revisions
from fedgen.federation.probing import ProbeResult
from fedgen.federation.resolve import apply_suggestions, coordinates_on_host, on_device
from fedgen.federation.samples import Evaluation, Loaded, held_out, load_dataset
from fedgen.federation.scheduling import local_steps
from fedgen.federation.synthetic import SyntheticPool
from fedgen.federation.unlearning import trusted_of
from fedgen.machine.device import HOST
from fedgen.machine.process import prepare_process
from fedgen.parameters import Tensors
from fedgen.scheduling.devices import Devices
from fedgen.settings.conflicts import reporting_conflicts
from fedgen.settings.experiment import Experiment
from fedgen.settings.gaps import gaps_of
from fedgen.streams import Streams
from fedgen.topology.network import GossipNetwork, network_of
from fedgen.training.fit import module_at

CROSS_EVALUATED = 10
"""The size of the sample of `Federation.cross_evaluated`."""


class Federation(Components):
    """The components of an experiment with samples: those of all clients in a simulation, or a site's own.

    Args:
        experiment: The experiment, which may still have settings of "auto".
        data: The samples. Default: the experiment's data set.
        client_split: The samples of each client. Default: the experiment's partition.
        probe: The result of probing the model, if another process has done that.
        on_host: Whether to stay on the CPU, whatever `training.device` says.

    Attributes:
        unresolved: The experiment before "auto" was resolved.
        shards: For each client, the indices of its training samples.
        client_tests: For each client, the indices of its local test samples (see `ClientSplit`).
        validation: The indices of the server's validation samples.
        root: The indices of the trusted samples on which the server trains as client N, if the rule needs that.
        counts: int64[N], the number of samples of each client; with `root`, one more entry for the server.
        readers: How tasks read the samples that are not in memory; by default, in this process.

    Raises:
        SettingError: The settings are inconsistent. `Loop.check` finds further conflicts.
    """

    def __init__(
        self,
        experiment: Experiment,
        data: Loaded | None = None,
        client_split: ClientSplit | None = None,
        *,
        probe: ProbeResult | None = None,
        on_host: bool | None = None,
    ) -> None:
        self.unresolved = experiment
        experiment = apply_suggestions(on_device(pin_revisions(experiment)))
        training = experiment.training
        prepare_process(training.threads, training.device, training.precision, training.deterministic)
        data = data or load_dataset(experiment)
        errors = ErrorCollector()
        with errors.collecting():
            check_targets(experiment, data.dataset.targets)
        skew = experiment.data.feature_skew
        self.feature_skew: FeatureSkew = registry.build("feature_skew", skew.name, skew.params)
        with reporting_conflicts(experiment):
            if client_split is None:
                whole = data.dataset
                changed, client_split = errors.also(lambda: divide_dataset(experiment, whole, self.feature_skew))
                data = data if changed is data.dataset else Loaded.of(changed)
            errors.check()
        if on_host is None:
            on_host = coordinates_on_host(experiment)
        super().__init__(experiment, data.dataset, client_split.counts, client_split.class_counts, probe, on_host)
        self.data = data
        self.readers = Readers()
        self.dataset = data.dataset
        self.client_split = client_split
        self.shards = client_split.shards
        self.client_tests = client_split.client_tests
        self.training = client_split.training
        self.owners = client_split.owners
        wanted = self.rule.root_samples if client_split.serves else 0
        self.root, held_back = root_of(experiment, wanted, client_split.held_out, Streams(experiment.split_seed))
        self.trusted, self.validation = trusted_of(self, held_back)
        self.personalise = personalise_of(experiment)
        roots = [] if self.root is None else [self.root]
        here = torch.tensor([len(samples) for samples in (*self.shards, *roots)], dtype=torch.int64)
        agreed = torch.nn.functional.pad(client_split.counts, (0, len(roots)))
        self.counts = torch.where(here > 0, here, agreed)
        if self.declared.traits.gradients and not self.declared.traits.own_data:
            check_batches(experiment, self.learner.model, self.counts.tolist(), self.root)
        self._adapted: tuple[Tensor, Adaptation] | None = None
        self._x = lazy_samples.on_device(data.x, self.learner.device)
        self._y = data.y.to(self.learner.device)
        self._index = pad_sequence([*self.shards, *roots], batch_first=True, padding_value=len(self.dataset.y))

    @property
    def server(self) -> Tensor:
        """The client number under which the server trains on its root samples, as the tensor [N]."""
        return torch.tensor([len(self.shards)])

    @property
    def only_workers_have_gpus(self) -> bool:
        """Whether the run trains on GPUs, and this process stays on the host."""
        return self.experiment.training.on_gpu and self.learner.device == HOST

    @lazy_property
    def network(self) -> GossipNetwork:
        """The communication graph of gossip, whose nodes may have the clients' names."""
        return network_of(self.experiment, self.owners)

    @lazy_property
    def why_no_epsilon(self) -> list[str]:
        """The reasons why the run has no epsilon, although it has noise."""
        return gaps_of(self.experiment, self)

    @lazy_property
    def fits_custom_encoder(self) -> bool:
        """Whether the samples have passed through custom code that may have learned from them."""
        read = self.dataset.intake
        return isinstance(read, EncodedInputReader) and ":" in read.encoder and is_fitted(read.encoder, read.parameters)

    @lazy_property
    def _custom_code(self) -> str:
        """The custom method, wrapper or stateful model that could write to frozen parameters; "" if there is none."""
        training, model = self.experiment.training, self.experiment.model.name
        parts = [("method", training.method.name), *(("wrapper", each.name) for each in training.wrappers)]
        parts += [] if self.learner.model.settled else [("model", model)]
        for kind, name in parts:
            if ":" in name or not registry.declared_class(kind, name).__module__.startswith("fedgen."):
                return f"the {kind} {name!r}"
        return ""

    def guard_frozen(self) -> AbstractContextManager[None]:
        """Return a context that raises FedgenError if custom code changes a frozen parameter of the model."""
        return self.learner.model.guard_frozen(self._custom_code) if self._custom_code else nullcontext()

    def block(self, clients: Tensor, start: Tensor, client_state: Tensors, round: int) -> Block:
        """Build the block of these clients on the device, padded with zeros. start is [d] for all, or [n, d]."""
        counts = self.counts.index_select(0, clients)
        device = self.learner.device
        index = self._index.index_select(0, clients)[:, : int(counts.max())]
        x, y = self._x, self._y
        if round >= 0 and int(clients.max()) < len(self.shards) and self.synthetic is not None:
            class_counts, share = self.client_split.class_counts, self.experiment.data.synthetic.share
            assert class_counts is not None
            drawn = self.synthetic.draw(class_counts[clients], share, index.shape[1], self.streams, round, clients)
            index = torch.where((drawn >= 0) & self._is_replaceable[index], len(y) + drawn, index)
            x, y = self._with_synthetic
        state = {name: value.to(device) for name, value in client_state.items()}
        start = start.to(device).expand(len(clients), -1)
        samples = Samples(x, y, index.to(device), are_numbers=self.dataset.kind == "custom")
        return Block(clients, start, samples, counts, state, round, self.streams)

    @lazy_property
    def synthetic(self) -> SyntheticPool | None:
        """The generated samples of `data.synthetic`. Workers get the coordinator's."""
        section = self.experiment.data.synthetic
        if section.generator is None:
            return None
        pool: SyntheticPool = registry.plugin("synthetic")(section, self.dataset, self.streams.seed_for("synthetic"))
        return pool

    @lazy_property
    def _is_replaceable(self) -> Tensor:
        """bool[s + 1]: the samples of the classes that the generator draws. The padding at the end is none of them."""
        assert self.synthetic is not None
        return torch.nn.functional.pad(torch.isin(self.dataset.y, self.synthetic.classes), (0, 1))

    @lazy_property
    def _with_synthetic(self) -> tuple[Tensor, Tensor]:
        assert self.synthetic is not None
        return lazy_samples.append_samples(self._x, self.synthetic.x), torch.cat(
            [self._y, self.synthetic.y.to(self._y)]
        )

    def download_bytes(self, round: int) -> int:
        """Return the size of the generator that every client downloads before this round."""
        return self.synthetic.size_bytes if round == 0 and self.synthetic is not None else 0

    @lazy_property
    def has_local_tests(self) -> bool:
        """Whether clients are evaluated on test sets of their own."""
        return bool(self.experiment.data.client_test) or self.client_split.given_tests

    def held_out_by(self, clients: Tensor) -> tuple[Tensor, Tensor, list[int]]:
        """Return the concatenated local test sets x[s, ...], y[s] of these clients on the device, and their sizes."""
        own = [self.client_tests[client] for client in clients.tolist()]
        if not self.client_split.given_tests:
            return *self.samples_at(torch.cat(own)), list(map(len, own))
        test, numbers = self.evaluations[0], torch.cat(own).to(self.learner.device)
        return test.x[numbers], test.y[numbers], list(map(len, own))

    @lazy_property
    def validates_clients(self) -> bool:
        """Whether personalised models, if there are any, are scored on their clients' validation samples.

        Under differential privacy they are not: they have no noise, and must not choose a round or a setting.
        """
        is_wanted = self.has_local_tests or self.dataset.validation_client is not None
        is_private = self.run_info.private or self.run_info.noisy_updates
        return is_wanted and bool(len(self.validation)) and not is_private and not self.run_info.cross_silo

    @lazy_property
    def client_validation(self) -> list[Tensor]:
        """The numbers of each client's validation samples."""
        owned = find_owners(self.experiment, self.dataset)
        return validation_by_client(self.dataset, self.shards, self.validation, owned)

    def validation_of(self, client: int) -> tuple[Tensor, Tensor]:
        """Return a client's validation samples x[s, ...], y[s] on the device, with its feature skew."""
        x, y = self.samples_at(self.client_validation[client])
        if len(y) and len(amounts := self.feature_skew.amounts(len(self.shards))) and amounts[client]:
            streams = Streams(self.experiment.split_seed)
            x = skewed(self.dataset, x.cpu(), self.feature_skew, float(amounts[client]), client, streams).to(x)
        return x, y

    @lazy_property
    def cross_evaluated(self) -> Tensor:
        """The clients that train alone and whose models are scored on the common test and validation sets.

        If these sets grow with the clients, it is a sample, as the cost would otherwise be quadratic.
        """
        everyone = torch.arange(self.run_info.clients)
        if not self.owners:
            return everyone
        shuffled = shuffled_numbers("cross_evaluated", everyone, Streams(self.experiment.split_seed))
        return shuffled[:CROSS_EVALUATED].sort().values

    def samples_at(self, numbers: Tensor) -> tuple[Tensor, Tensor]:
        """Return the samples x[s, ...], y[s] with these numbers, on the device."""
        numbers = numbers.to(self.learner.device)
        return self._x[numbers], self._y[numbers]

    @lazy_property
    def devices(self) -> Devices:
        """The simulated devices of the clients; used by the coordinator only."""
        return Devices.of(
            self.experiment, local_steps(self, self.client_split.counts.numpy()), self.streams, self.owners
        )

    @lazy_property
    def evaluations(self) -> list[Evaluation]:
        """The sets of samples on which a state is evaluated, on the device; see `held_out`."""
        return self._held_out(self.attack)

    def _held_out(self, attack: Attack) -> list[Evaluation]:
        sets = held_out(self.dataset, self.validation, self.learner.model.metrics, attack)
        return [each.on(self.learner.device) for each in sets]

    def evaluation_for(self, number: int, row: Tensor) -> Evaluation:
        """Return a set of `evaluations` for the model row[d], on which its trigger may depend."""
        evaluation = self.evaluations[number]
        if self.attack.adapts and evaluation.only == {"accuracy": self.attack.success_metric}:
            return self._adaptation_at(row).evaluations[number]
        return evaluation

    def poisoned(self, block: Block) -> Block:
        """Return the block with the samples on which its Byzantine clients train."""
        byzantine = self.byzantine_among(block.clients, block.round)
        if not byzantine.any():
            return block
        attack = self._adaptation_at(block.start[0]).attack if self.attack.adapts else self.attack
        return attack.poison(block, byzantine.to(block.start.device))

    def adaptation_to(self, build: Callable[[], nn.Module]) -> Adaptation:
        """Return the attack's adaptation to a model, given a function that builds its module on the device."""
        holders = self.byzantine.nonzero().flatten().tolist() or range(len(self.shards))
        held = torch.cat([self.shards[client] for client in holders])
        x, y = self.samples_at(shuffled_numbers("attackers_samples", held, self.streams)[:ATTACKERS_SAMPLES])
        return Adaptation(self, build, x, y, self._held_out)

    def _adaptation_at(self, row: Tensor) -> Adaptation:
        """Return the adaptation to the model row[d]. The last one is kept, as all blocks of a round need it."""
        row = row.to(self.learner.device)
        if self._adapted is None or not torch.equal(self._adapted[0], row):
            row = row.clone()
            self._adapted = row, self.adaptation_to(partial(module_at, self.learner.model, row))
        return self._adapted[1]

    @lazy_property
    def real(self) -> tuple[Tensor, Tensor]:
        """The real samples for evaluating synthetic ones: all training samples, or with sites the server's own."""
        numbers = self.real_numbers
        if not len(numbers):
            return self.dataset.test_x[:], self.dataset.test_y
        return self.dataset.x[numbers], self.dataset.y[numbers]

    @property
    def real_count(self) -> int:
        """The number of `real` samples, without reading them."""
        return len(self.real_numbers) or len(self.dataset.test_y)

    @lazy_property
    def real_numbers(self) -> Tensor:
        """The positions of the `real` samples in the training set."""
        return self.training[torch.isin(self.training, torch.cat(self.shards))]

    @property
    def data_distribution(self) -> Holdings:
        """The distribution of the samples over the clients, as far as this process knows it."""
        if self.declared.traits.own_data:
            unknown = torch.zeros(len(self.shards), 0, dtype=torch.int64)
            return Holdings(self.dataset.kind, (), unknown, unknown.sum(1))
        return Holdings.of(self.dataset, self.shards, self.feature_skew, self.owners)
