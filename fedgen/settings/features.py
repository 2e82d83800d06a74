"""The features that the table of combinations names, and how each is detected in an experiment."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from fedgen import registry
from fedgen.errors import SettingError
from fedgen.settings.choice import Choice, name_of, name_with_wrappers
from fedgen.settings.idle import SIMULATED, SettingValues
from fedgen.settings.stored_parts import EngineTrait, engines_with

KINDS = {
    "model.trained": "subset",
    "training.method": "method",
    "training.wrappers": "wrapper",
    "training.optimizer": "optimizer",
    "training.compression": "compression",
    "federation.selection": "selection",
    "aggregation.rule": "rule",
    "aggregation.wrappers": "rule_wrapper",
    "privacy.release": "release",
    "byzantine.attack": "attack",
}
"""Key -> the kind of component that it names."""


class Undecided(Exception):
    """A feature depends on something that has not been built yet."""


class ExperimentSetup(SettingValues):
    """An experiment's settings by dotted key, and the `Components` or `Federation` as far as it has been built.

    It keeps the `matches` of the features, which many rows share, and so serves for one pass over the rows only.
    """

    experiment: Any

    def __init__(self, experiment: Any, built: object = None) -> None:
        super().__init__(experiment, "", {}, {})
        self._built = built
        self.matches: dict[Feature, FeatureMatch | None] = {}

    def built(self, name: str) -> Any:
        """Return an attribute of the federation, such as "method". Raises Undecided if it has none yet."""
        try:
            return getattr(self._built, name)
        except AttributeError, SettingError:
            raise Undecided from None

    def declared(self, key: str) -> Any:
        """Return the class of the component that a key names."""
        try:
            return registry.declared_class(KINDS[key], self[key].name)
        except SettingError:  # building the component reports it
            raise Undecided from None

    def attribute(self, key: str, name: str) -> Any:
        """Return an attribute of the component under a key, or of its class if it is not built yet."""
        with suppress(Undecided):
            return getattr(self.built(KINDS[key]), name)
        value = getattr(self.declared(key), name)
        if hasattr(value, "__get__"):  # a property
            raise Undecided
        return value

    def choices(self, key: str, *names: str) -> list[Choice]:
        """Return the components under a key that are one of these built-in ones, or a custom subclass of one."""
        kind, value = KINDS[key], self[key]
        chosen = value if isinstance(value, tuple) else (value,)
        # A class whose module was never imported has no subclass, so nothing is imported here.
        bases = tuple(registry.find(kind, name) for name in names if registry.is_registered(kind, name))
        custom = [each for each in chosen if ":" in each.name and _extends(registry.find(kind, each.name), bases)]
        return [each for each in chosen if each.name in names] + custom

    def named(self, key: str) -> str:
        """Return a setting with its value, or with the name of its component."""
        if key == "aggregation.rule":
            return f"{key} {name_with_wrappers(self[key], self['aggregation.wrappers'])}"
        return f"{key} {self[key].name!r}" if isinstance(self[key], Choice) else self.phrase(key)


def _extends(member: object, bases: tuple[Any, ...]) -> bool:
    return isinstance(member, type) and issubclass(member, bases)


class FeatureMatch(NamedTuple):
    """The phrase by which messages name a feature of an experiment, and the keys that ask for it."""

    phrase: str
    keys: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class Feature:
    """A feature's title in the reference, and a function that finds it in a setup or raises Undecided."""

    title: str
    find: Callable[[ExperimentSetup], FeatureMatch | None]

    def match(self, setup: ExperimentSetup) -> FeatureMatch | None:
        """Return the feature as the experiment has it, or None if it is absent or undecided."""
        if self not in setup.matches:
            try:
                setup.matches[self] = self.find(setup)
            except Undecided:
                setup.matches[self] = None
        return setup.matches[self]

    def __or__(self, other: Feature) -> Feature:
        return Feature(f"{self.title} or {other.title}", lambda setup: self.match(setup) or other.match(setup))


def feature(title: str, holds: Callable[[ExperimentSetup], object], *keys: str) -> Feature:
    """Define a feature by a predicate. Messages name it by these keys and their values, or else by its title."""

    def find(setup: ExperimentSetup) -> FeatureMatch | None:
        return FeatureMatch(", ".join(map(setup.named, keys)) or title.replace("`", ""), keys) if holds(setup) else None

    return Feature(title, find)


def any_set(*keys: str, with_sites: bool = True) -> Feature:
    """Define the feature that any of these keys is set. Unless `with_sites`, skip those that `--sites` refuses."""

    def find(setup: ExperimentSetup) -> FeatureMatch | None:
        skipped = () if with_sites or setup["runtime.sites"] is None else SIMULATED
        found = tuple(key for key in keys if key not in skipped and setup.is_set(key))
        return FeatureMatch(", ".join(map(setup.phrase, found)), found) if found else None

    return Feature(", ".join(f"`{key}`" for key in keys), find)


def part_is(key: str, *names: str, having: str = "", holds: Callable[[Any], object] = lambda params: True) -> Feature:
    """Define the feature that a key names one of these components, with parameters as `having` describes."""
    suffix = f" with {having}" if having else ""

    def find(setup: ExperimentSetup) -> FeatureMatch | None:
        found = next((each for each in setup.choices(key, *names) if holds(each.params)), None)
        return None if found is None else FeatureMatch(f"{key} {found.name!r}{suffix.replace('`', '')}", (key,))

    return Feature(f"`{key}` {', '.join(f'`{name}`' for name in names)}{suffix}", find)


def method(*names: str) -> Feature:
    return part_is("training.method", *names)


def equals(key: str, value: str) -> Feature:
    return feature(f'`{key} = "{value}"`', lambda setup: setup[key] == value, key)


def engine_without(trait: EngineTrait) -> Feature:
    """Define the feature that `training.engine` is neither "auto" nor an engine with this trait."""
    names = engines_with(trait)
    title = f"a `training.engine` other than {', '.join(f'`{name}`' for name in names)}"
    return feature(title, lambda setup: setup["training.engine"] not in ("auto", *names), "training.engine")


def _trait(title: str, name: str, value: bool = True) -> Feature:
    return feature(title, lambda s: getattr(s.declared("training.method").traits, name) == value, "training.method")


def _of_wrapped_method(title: str, holds: Callable[[ExperimentSetup], object]) -> Feature:
    def find(s: ExperimentSetup) -> FeatureMatch | None:
        if not holds(s):
            return None
        return NO_WEIGHTS.find(s) or FeatureMatch(
            f"training.method {name_with_wrappers(s['training.method'], s['training.wrappers'])}"
        )

    return Feature(title, find)


# Modes.

STAR, GOSSIP = equals("federation.mode", "star"), equals("federation.mode", "gossip")
EVENTS = equals("gossip.clock", "events")
NO_SERVER = feature("without a server", GOSSIP.find)
NO_GOSSIP = feature("outside gossip", STAR.find)
NO_MESSAGES = feature("outside gossip", lambda s: STAR.find(s) and not s.experiment.relays_messages)
NO_EVENTS = feature("outside gossip in virtual time", lambda s: STAR.find(s) or not EVENTS.find(s))
NO_SIMULATION = feature("outside simulations", lambda s: s["runtime.sites"] is not None)
SITES = feature("`--sites`", lambda s: s.experiment.cross_silo)
ROUNDS = feature("`federation.rounds` above 0", lambda s: s["federation.rounds"], "federation.rounds")
NO_ROUNDS = feature("`federation.rounds = 0`", lambda s: not s["federation.rounds"])
CHANGING_GRAPH = feature("a changing `gossip.topology`", lambda s: not s.built("network").static, "gossip.topology")
OWN_SELF_WEIGHTS = feature(
    "a `gossip.mixing` other than `uniform`", lambda s: s["gossip.mixing"] != "uniform", "gossip.mixing"
)
SAMPLE_WEIGHTS = feature(
    '`aggregation.weights = "samples"` or `"importance"`',
    lambda setup: setup["aggregation.weights"] in ("samples", "importance"),
    "aggregation.weights",
)

# Methods.


def _lacks_mode(setup: ExperimentSetup) -> bool:
    return setup["federation.mode"] not in setup.attribute("training.method", "modes") and not NOISY_SUMS.match(setup)


def _broadcasts(setup: ExperimentSetup, rounds: range) -> list[Any]:
    built = setup.built("method")
    state = built.initial_state(0)
    return [built.broadcast(state, round) for round in rounds]


def _needs_each_row(setup: ExperimentSetup) -> bool:
    first = 0 if GAUSSIAN_START.match(setup) else -setup.built("method").setup_rounds  # which has a row of its own
    rounds = range(first, min(1, setup["federation.rounds"]))
    return any(broadcast.reduce not in ("aggregate", "sum") for broadcast in _broadcasts(setup, rounds))


def _shows_clients(setup: ExperimentSetup) -> bool:
    exposes = setup.built("method").exposes
    return bool(exposes == "networks" or (exposes == "rows" and CENTRAL_NOISE.match(setup)))


def _has_no_global_classifier(setup: ExperimentSetup) -> bool:
    if GENERATIVE.find(setup) or NO_GRADIENTS.find(setup):
        return True
    built = setup.built("method")
    return bool(built.personal or built.layout != setup.built("learner").model.layout)


def _has_plain_sgd(setup: ExperimentSetup) -> bool:
    return any(not each.params.get("momentum") for each in setup.choices("training.optimizer", "sgd"))


def _compresses_coarsely(setup: ExperimentSetup) -> bool:
    """Exact diffusion fails under QSGD near levels^2 = bucket, so the limit leaves a factor of four."""
    quantisers = setup.choices("training.compression", "qsgd")
    is_fine = any(each.params["levels"] ** 2 >= 4 * each.params["bucket"] for each in quantisers)
    return setup.experiment.compresses and not is_fine


def _contradicts_method(setup: ExperimentSetup) -> FeatureMatch | None:
    implied = setup.declared("training.method").traits.implied
    tables = implied(setup["training.method"].params) if implied else {}
    values = {f"{table}.{key}": value for table, keys in tables.items() for key, value in keys.items()}
    found = tuple(key for key, value in values.items() if getattr(setup[key], "name", setup[key]) != value)
    return FeatureMatch(", ".join(map(setup.phrase, found)), found) if found else None


FLOWER, FLOWER_APP, SPSA = method("flower", "flower_app"), method("flower_app"), method("spsa")
NO_FLOWER_APP = feature("another method than `flower_app`", lambda s: not FLOWER_APP.find(s), "training.method")
NOT_IMPLIED = Feature(
    "`data.dataset`, `validation`, `training.block`, `engine`, `federation.rounds`, `cohort`, `evaluate_every`",
    _contradicts_method,
)
COARSE_COMPRESSION = feature(
    "compression other than `qsgd` with levels^2 >= 4 bucket", _compresses_coarsely, "training.compression"
)
HIGH_SERVER_MOMENTUM = feature(
    "`federation.server_optimizer.momentum` above 0.5",
    lambda s: (choice := s["federation.server_optimizer"]).name == "sgd" and choice.params["momentum"] > 0.5,
)
LARGE_CONSENSUS_STEP = feature(
    "`gossip.consensus_step` above 0.1",
    lambda s: s["gossip.consensus_step"] == "auto" or s["gossip.consensus_step"] > 0.1,
)
RESUMING = feature("`fedgen resume`", lambda s: s.built("resumes"))
MODEL_COMMANDS = feature("`fedgen predict`, `export`, `sample`, `audit` or `replay`", lambda s: s.built("uses_model"))
MASKED_REPLIES = feature("securely aggregated replies", lambda s: s.built("masked_replies"))
NO_MODEL_REPLIES = feature("replies that lack the model's arrays", lambda s: s.built("replies_without_model"))
NOISY_MEAN = feature("Flower's strategies for differential privacy", lambda s: s.built("noisy_mean"))
SINGLE_REPLIES = feature("training messages that are sent one by one", lambda s: s.built("single_replies"))
CUSTOM_LOOP = any_set("training.fit") | FLOWER
NOT_SPSA = feature("a custom method", lambda s: not SPSA.find(s))
NOT_SGD = feature("a method other than `sgd`", lambda s: s["training.method"].name != "sgd", "training.method")
GENERATIVE = _trait("a method for GANs", "alternating")
NOT_GENERATIVE = _trait("a method with one loss", "alternating", False)
GRADIENTS = _trait("a method with gradients", "gradients", True)
NO_GRADIENTS = _trait("a method without gradients", "gradients", False)
NO_BATCHES = feature(
    "a method without gradients other than `spsa`",
    lambda s: NO_GRADIENTS.find(s) and not SPSA.find(s),
    "training.method",
)
REPLICATED = _trait("a method that sends all messages to all clients (`spsa`)", "replicated")
MERGES_MODELS = _trait("a method that merges models", "replicated", False)
ALONE = _trait("a method whose clients train alone (`local`)", "local")
NO_WEIGHTS = feature(
    "`training.send_weights = false`", lambda s: not s["training.send_weights"], "training.send_weights"
)
LOCAL = ALONE | NO_WEIGHTS
SERVER_FUNCTION = any_set("training.server")
ONCE = _trait("a method that ends in the setup phase", "one_shot")
LACKS_MODE = _of_wrapped_method("a method whose `modes` lack the mode", _lacks_mode)
SETUP = _of_wrapped_method("a setup exchange", lambda s: s.built("method").setup_rounds)
NO_SETUP = _of_wrapped_method("a method without a setup exchange", lambda s: not s.built("method").setup_rounds)
GAUSSIAN_START = feature(
    '`model.networks = "gaussian_residual"`',
    lambda s: name_of(s.experiment.model.params.get("networks")) == "gaussian_residual",
)
PLAIN_SETUP = _of_wrapped_method(
    "a setup exchange without noise", lambda s: not (s.built("method").setup_protected or GAUSSIAN_START.match(s))
)
NEEDS_EACH_ROW = _of_wrapped_method("a method that reads individual updates", _needs_each_row)
SHOWS_CLIENTS = _of_wrapped_method("a generator that samples with networks of single clients", _shows_clients)
NO_UPDATES = REPLICATED | ONCE
NO_UPDATES |= _of_wrapped_method("another method without updates", lambda s: not _broadcasts(s, range(1))[0].changes)
NO_CLASSIFIER = NO_WEIGHTS | feature(
    "a method without one global classifier", _has_no_global_classifier, "training.method"
)
NOT_PLAIN_SGD = feature("an optimiser other than plain SGD", lambda s: not _has_plain_sgd(s), "training.optimizer")
GGEUR = part_is("training.wrappers", "ggeur")
NOISY_GGEUR = part_is("training.wrappers", "ggeur", having="`epsilon`", holds=lambda params: params["epsilon"])
MARGINAL_SUMS = part_is(
    "training.method",
    "marginals",
    having='`epsilon` and `noise = "sum"`',
    holds=lambda params: params["epsilon"] != "none" and params["noise"] == "sum",
)
NOISY_SUMS = NOISY_GGEUR | MARGINAL_SUMS
SAVES_MEMORY = any_set("training.micro_batch_size", "training.checkpoint_activations")
HOST_ENGINE = feature(
    f"`training.engine` {', '.join(f'`{name}`' for name in engines_with('host_only'))}",
    lambda s: s["training.engine"] in engines_with("host_only"),
    "training.engine",
)
GPU = feature("a GPU", lambda s: s["training.device"] not in ("cpu", "auto"), "training.device")
WEIGHT_DECAY = feature(
    "`training.optimizer.weight_decay`", lambda s: s["training.optimizer"].params.get("weight_decay")
)
COMPRESSION = feature("`training.compression`", lambda s: s.experiment.compresses, "training.compression")

# Models and data.


def _is_gan(setup: ExperimentSetup) -> bool:
    return bool(setup["model.name"] == "gan" or setup.built("alternates"))


def _has_other_loss(setup: ExperimentSetup) -> bool:
    try:
        return registry.find("loss", setup.experiment.model.loss_name) is not registry.find("loss", "cross_entropy")
    except SettingError:  # building the loss reports it
        raise Undecided from None


def _has_custom_samples(setup: ExperimentSetup) -> bool:
    try:
        source = registry.find("dataset", setup["data.dataset"].name)
    except SettingError:  # loading the data set reports it
        raise Undecided from None
    return bool(setup["training.compute_loss"] and getattr(source, "has_custom_samples", False))


def _lacks_local_tests(setup: ExperimentSetup) -> bool:
    may_give_them = ":" in setup["data.dataset"].name or setup["data.dataset"].name == "encoded"
    may_give_them |= setup["data.partition"].name == "natural"
    return not (setup["data.client_test"] or (may_give_them and setup.built("has_local_tests")))


EVALUATE = any_set("training.evaluate")
COMPUTE_LOSS = any_set("training.compute_loss")
CUSTOM_SAMPLES = feature("`training.compute_loss` on your own samples", _has_custom_samples)
NO_CUSTOM_SAMPLES = feature("without `training.compute_loss` on your own samples", lambda s: not _has_custom_samples(s))
NO_LOCAL_TESTS = feature("without `data.client_test`", _lacks_local_tests)
GIVEN_LOCAL_TESTS = feature("a test set for each client", lambda s: s.built("client_split").given_tests)
PRETRAINED = feature(
    "a pretrained model by its name",
    lambda s: registry.is_pretrained(s["model.name"]) or s["model.name"] == "transformers",
    "model.name",
)
UNKNOWN_INPUTS = feature(
    "your own samples, or a custom module outside `chat` and `corpus`",
    lambda s: _has_custom_samples(s) or not (PRETRAINED.find(s) or s["data.dataset"].name in ("chat", "corpus")),
)
PREDICTING = feature("`fedgen predict` or `export`", lambda s: s.built("predicts"))
OTHER_LOSS = feature("a loss other than `cross_entropy`", _has_other_loss, "model.loss")
GAN = feature("a GAN", _is_gan, "model.name")
NO_GAN = feature("a model that is no GAN", lambda s: not _is_gan(s), "model.name")
ANSWERS = feature("prompts with answers", lambda s: s.built("has_answers") and not s.experiment.privacy.per_sample)
RUNNING = feature("a model with running statistics", lambda s: s.built("method").layout.running)
FROZEN = feature(
    "a model with frozen layers",
    lambda s: not all(each.requires_grad for each in s.built("learner").model.skeleton.parameters()),
)
NO_LABELLED_IMAGES = feature(
    "data other than images with classes", lambda s: not s.built("classifies_images"), "data.dataset"
)


def _of_masks(title: str, holds: Callable[[Any], bool]) -> Feature:
    """Define the feature that the `target_types` of an augmentation or of the feature skew are as `holds` says."""

    def find(setup: ExperimentSetup) -> FeatureMatch | None:
        chosen = [("data.augment", "augmentation", each) for each in setup["data.augment"]]
        for key, kind, choice in [*chosen, ("data.feature_skew", "feature_skew", setup["data.feature_skew"])]:
            if setup.built("dataset") and holds(getattr(registry.find(kind, choice.name), "target_types", None)):
                return FeatureMatch(f"{key} {choice.name!r}", (key,))
        return None

    return Feature(title, find)


MOVES_PIXELS = _of_masks(
    "a crop, flip, shift or rotation in `data.augment` or `data.feature_skew`",
    lambda kinds: kinds is not None and "masks" not in kinds,
)
MAY_MOVE_PIXELS = _of_masks("a custom `data.augment` or `data.feature_skew`", lambda kinds: kinds is None)
PIXEL_TARGETS = feature("masks or other targets for each pixel", lambda s: s.built("dataset").has_pixel_targets)
UNLABELLED = feature("samples whose label the loss ignores", lambda s: s.built("dataset").targets.has_unlabelled)

# Aggregation and attacks.


def _is_robust(setup: ExperimentSetup) -> bool:
    with suppress(Undecided):
        return bool(setup.built("run_info").robust)
    return setup["aggregation.scope"] == "all" and bool(NONLINEAR.find(setup))


def _has_root_samples(setup: ExperimentSetup) -> bool:
    return bool(setup["aggregation.rule"].params.get("root_samples") or setup.built("rule").root_samples)


def _poisons_only_tensors(setup: ExperimentSetup) -> bool:
    declared = setup.declared("byzantine.attack")
    return (
        _poisons_data(setup) and declared.sample_transform is registry.declared_class("attack", "none").sample_transform
    )


def _poisons_data(setup: ExperimentSetup) -> bool:
    return setup.declared("byzantine.attack").poison is not registry.declared_class("attack", "none").poison


def _changes_embeddings(setup: ExperimentSetup) -> bool:
    attack = setup.built("attack")
    if not setup.built("run_info").embedded or attack.raw is True:
        return False
    dataset = setup.built("dataset")
    return bool(setup.built("attack_units").changes_inputs(attack, dataset.test_x[:], dataset.test_y))


def _has_pixel_trigger(setup: ExperimentSetup) -> bool:
    attack = setup.built("attack")
    is_backdoor = isinstance(attack, registry.declared_class("attack", "backdoor"))
    return is_backdoor and not attack.raw and (attack.pattern != "square" or attack.margin > 0)


def _find_nonlinear_rule(setup: ExperimentSetup) -> FeatureMatch | None:
    key = "aggregation.rule"
    if setup.attribute(key, "replaces_sum"):
        return FeatureMatch(f"{setup.named(key)} (set linear = True in its class if it computes the mean)", (key,))
    return None if setup.attribute(key, "linear") else FeatureMatch(setup.named(key), (key,))


NONLINEAR = Feature("a rule other than the plain mean", _find_nonlinear_rule)
ROBUST = feature('a robust rule with `aggregation.scope = "all"`', _is_robust, "aggregation.rule")
ROOT_SAMPLES = feature("a rule with `root_samples`", _has_root_samples, "aggregation.rule")
LOSS_GRADIENT_RULE = part_is("aggregation.rule", "learned_weights") | feature(
    "a custom rule like it", lambda s: s.built("rule").uses_loss_gradient, "aggregation.rule"
)
SENDS_CHANGE = part_is("aggregation.wrappers", "delta_sum") | feature(
    "a custom rule like it", lambda s: s.built("rule").sends_change, "aggregation.rule"
)
UNLEARNING = any_set("aggregation.unlearning_samples")
POISONING = feature("an attack on the training data", _poisons_data, "byzantine.attack")
TENSOR_POISONING = feature("an attack on tensors of inputs and labels", _poisons_only_tensors, "byzantine.attack")
ADAPTIVE_ATTACK = feature(
    "an attack that adapts to the global model, such as an optimised trigger",
    lambda s: s.built("attack").adapts,
    "byzantine.attack",
)
CHANGES_EMBEDDINGS = feature("a custom attack that changes the inputs", _changes_embeddings, "byzantine.attack")
PIXEL_TRIGGER = feature("a backdoor with a `pattern` or `margin`", _has_pixel_trigger, "byzantine.attack")
EMBEDDINGS = feature("the embeddings of a frozen encoder", lambda s: s.built("run_info").embedded)
TOKENS = feature("tokens, such as those of sentence pairs", lambda s: s.built("run_info").token_format)
GRADIENT_ATTACK = part_is("byzantine.attack", "gradient_ascent") | feature(
    "a custom attack like it", lambda s: s.built("attack").gradient_samples, "byzantine.attack"
)
RULE_TRIALS = feature(
    "an attack function that takes `rule` or `excluded`",
    lambda s: getattr(s.built("attack"), "tries_rule", False),
    "byzantine.attack",
)
READS_EXCLUSIONS = feature(
    "an attack function that takes `excluded`",
    lambda s: getattr(s.built("attack"), "reads_exclusions", False),
    "byzantine.attack",
)
ATTACKERS_TRAINING = feature(
    "an attack with its own `lr` or `epochs`", lambda s: s.built("attack").local_training(), "byzantine.attack"
)
EQUIVOCATION = feature(
    "Byzantine peers that forge messages or attack each neighbour",
    lambda s: s["byzantine.clients"] and (s["byzantine.per_neighbour"] or s.built("attack").forger()),
    "byzantine.attack",
)

# Privacy.


def _adds_noise(setup: ExperimentSetup) -> bool:
    built = setup.built("method")
    return any(map(built.planned, range(-built.setup_rounds, setup["federation.rounds"])))


EPSILON, SECURE = any_set("privacy.epsilon"), equals("privacy.sums", "secure")
RELEASE = feature("`privacy.release`", lambda s: s["privacy.release"].name != "none", "privacy.release")
SAMPLE_LEVEL, CLIENT_LEVEL = (
    feature(f"{title} `privacy.epsilon`", holds, "privacy.epsilon", "privacy.unit")
    for title, holds in (
        ("sample-level", lambda s: s.experiment.privacy.per_sample),
        ("client-level", lambda s: EPSILON.find(s) and s["privacy.unit"] == "participant"),
    )
)
CENTRAL_NOISE = CLIENT_LEVEL | feature(
    "a `privacy.release` at the server", lambda s: s.attribute("privacy.release", "linear"), "privacy.release"
)
OWN_NOISE = _of_wrapped_method("a method or wrapper with an `epsilon`", _adds_noise)
RELEASE_LACKS_MODE = feature(
    "a `privacy.release` whose `modes` lack the mode",
    lambda s: RELEASE.find(s) and s["federation.mode"] not in s.attribute("privacy.release", "modes"),
    "privacy.release",
)

# Clusters.

COLLECTIVE = feature(
    '`runtime.transport = "collective"`', lambda s: s.experiment.runtime.is_collective, "runtime.transport"
)
OWN_SERVER = _trait("a method with its own server (`flower_app`)", "own_server")
SHARED_GPUS = feature(
    "`runtime.workers_per_gpu` other than 1", lambda s: s["runtime.workers_per_gpu"] != 1, "runtime.workers_per_gpu"
)
RAY_TLS = feature(
    "a Ray cluster with TLS (`RAY_USE_TLS`)", lambda s: os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")
)

# Scheduling.


def _resampling(setup: ExperimentSetup) -> FeatureMatch | None:
    key = setup.experiment.resampled_by
    always_online = key.startswith("virtual_time.") and setup.built("devices").windows is None
    return FeatureMatch(setup.named(key), (key,)) if key and not always_online else None


BUFFER = feature("`federation.buffer`", lambda s: s["federation.buffer"] and STAR.find(s), "federation.buffer")
SELECTION = any_set("federation.selection")
RESAMPLING = Feature("`federation.selection`, `over_selection`, `buffer`, or clients that go offline", _resampling)
USES_LOSSES = feature(
    "a selection by loss (`oort`, `power_of_choice`)",
    lambda s: s.attribute("federation.selection", "uses_losses"),
    "federation.selection",
)
