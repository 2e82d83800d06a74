"""The allowlist of a site: which settings and components it accepts under each protection.

Every setting, component and parameter has a row. Anything without a row is refused by name, and fails
test_site_policy.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedgen import registry
from fedgen.clients.sites.site_file import AllowSection
from fedgen.files.toml_json import toml_value
from fedgen.settings.experiment import Experiment
from fedgen.settings.idle import DEVICES


@dataclass(frozen=True)
class Values:
    """A predicate for the accepted values. `remedy` says why others are refused and what to write instead."""

    holds: Callable[[Any], bool]
    remedy: str = ""


ANY = Values(lambda value: True)


def only(*values: object, why: str) -> Values:
    remedy = "leave it out" if values == (None,) else f"set it to {' or '.join(map(toml_value, values))}"
    return Values(lambda value: value in values, f"{why}; {remedy}")


def never(why: str) -> Values:
    return Values(lambda value: False, why)


@dataclass(frozen=True)
class Row:
    """The accepted values of one setting or component, under each protection.

    Attributes:
        always: At every site.
        epsilon: Under `allow.epsilon`, or if the experiment has a sample-level guarantee by noise of the sites.
        secure: With secure aggregation.
        groups: Under `allow.smallest_group`.
        local: With `privacy.release = "local"`.
        kind: If the value names components, their kind. They have rows of their own.
    """

    always: Values = ANY
    epsilon: Values = ANY
    secure: Values = ANY
    groups: Values = ANY
    local: Values = ANY
    kind: str = ""


PROTECTIONS = {
    "always": "at a site",
    "epsilon": "under a sample-level epsilon",
    "secure": 'with privacy.sums = "secure"',
    "groups": "under allow.smallest_group",
    "local": 'with privacy.release = "local"',
}
"""The phrase with which a refusal names each column of the table."""

FREE = Row()
"""The row of a setting on which no protection depends."""

UNUSED = ("runtime", "tracking")
"""The sections that a site replaces with their defaults."""

SIMULATED = "it is for simulations"
SINGLE = never("the server would need individual updates; choose another one")
ROBUST = Row(secure=never('it compares individual updates; set aggregation.rule = "mean" without wrappers'))
CLIP = Values(lambda clip: 1e-6 <= clip <= 1e6, "rounding would defeat the bound; choose one from 1e-6 to 1e6")
WEAK = "its noise would not hide a group of one; set it to"
PINNED = Row(
    Values(
        lambda revision: bool(re.fullmatch("[0-9a-f]{40,64}", revision or "")),
        "the model could change after it was accepted; give its commit, or the hash of its folder",
    )
)
NO_ENCODER = Row(only(None, why="a site does not evaluate samples"), kind="encoder")
NO_NOISE = never("it sends what this noise does not cover; choose another one")


def _settings(section: str, free: str = "", /, **rows: Row) -> dict[str, Row]:
    """Return the rows of a section. `free` lists the keys that are `FREE`."""
    return {f"{section}.{key}": row for key, row in (dict.fromkeys(free.split(), FREE) | rows).items()}


def _part(kind: str, name: str, free: str = "", row: Row = FREE, /, **rows: Row) -> dict[str, Row]:
    """Return the rows of a component and of its parameters."""
    return {f"{kind} {name}": row, **_settings(f"{kind} {name}", free, **rows)}


def _parts(kind: str, names: str, row: Row = FREE, /, **parameters: str) -> dict[str, Row]:
    """Return the rows of several components whose parameters are all `FREE`.

    `names` lists the components without parameters, and `parameters` maps the others to their parameter names.
    """
    parts = dict.fromkeys(names.split(), "") | parameters
    return {key: value for name, free in parts.items() for key, value in _part(kind, name, free, row).items()}


def _simulated(section: str, **defaults: object) -> dict[str, Row]:
    def row(default: object) -> Row:
        return Row(Values(lambda value: value == default, f"{SIMULATED}; leave it out"))

    return _settings(section, **{key: row(default) for key, default in defaults.items()})


TABLE: Mapping[str, Row] = {
    # Settings.
    **_settings("experiment", "name seed label"),
    **_settings(
        "data",
        "clients standardise standardise_images augment_dataset",
        augment=Row(Values(lambda value: not value, f"{SIMULATED}; leave it out"), kind="augmentation"),
        dataset=Row(kind="dataset"),
        partition=Row(kind="partition"),
        feature_skew=Row(kind="feature_skew"),
        validation=Row(only(0.0, why="the server has its own samples for validation")),
        client_test=Row(local=only(0.0, why="metrics on samples that are held out have no noise")),
    ),
    **_settings(
        "model",
        "label_smoothing frozen_dropout frozen_statistics frozen_dtype save_trained_only init",
        name=Row(kind="model"),
        loss=Row(kind="loss"),
        metrics=Row(kind="metric"),
        trained=Row(kind="subset"),
        weights=Row(only(None, why="a site reads no file that the server names")),
        class_weights=Row(
            epsilon=Values(
                lambda value: value != "balanced",
                "one label would change the weight of every sample; give a number for each class",
            )
        ),
    ),
    **_settings(
        "training",
        "keep_optimizer proximal clip_norm epochs steps batch_size block threads device precision "
        "micro_batch_size checkpoint_activations gpu_budget_mb",
        method=Row(kind="method"),
        wrappers=Row(kind="wrapper"),
        fit=Row(only(None, why=SIMULATED)),
        compression=Row(kind="compression"),
        optimizer=Row(kind="optimizer"),
        schedule=Row(kind="schedule"),
        engine=Row(kind="engine"),
    ),
    **_settings(
        "federation",
        "rounds cohort fewest evaluate_every finetune_steps stop.on stop.patience stop.min_delta",
        mode=Row(secure=only("star", why="in gossip no server adds updates")),
        server_optimizer=Row(kind="server_optimizer"),
        selection=Row(kind="selection"),
    ),
    **_simulated(
        "federation", over_selection=0.0, buffer=None, concurrency=None, staleness_exponent=0.5, max_staleness=None
    ),
    **dict.fromkeys(DEVICES, Row(kind="distribution")),
    **_simulated(
        "virtual_time", availability_period_s=None, trace=None, trace_start_s="auto", deadline_s=None, tick_s=None
    ),
    **_settings("gossip", "mixing keep protocol seed_agreement", topology=Row(kind="topology")),
    **_simulated("gossip", clock="rounds", consensus_step=0.2, hops=1, signatures=None),
    **_simulated(
        "virtual_time", training_ticks=(8, 12), stragglers=0.0, slowdown=4.0, delay=(0, 0), inbox=1.0, age_decay=0.0
    ),
    **_simulated("faults", dropout=0.0, loss=0.0, late=0.0, churn=0.0, churn_rounds=None, away=20, newcomers=None),
    **_simulated(
        "byzantine", clients=0, start=0, stop=None, every=1, per_cohort=None, redraw=False, per_neighbour=False
    ),
    **_settings("byzantine", attack=Row(kind="attack")),
    **_settings(
        "aggregation",
        "f weights scope norm_limit statistics_limit slice",
        rule=Row(kind="rule"),
        wrappers=Row(kind="rule_wrapper"),
    ),
    **_simulated("aggregation", unlearning_samples=0, unlearning_lr=0.05),
    **_settings(
        "privacy",
        "unit epsilon delta sums epsilon_budget",
        release=Row(kind="release"),
        noise=Row(only("system", why='"repeatable" protects nobody, as the server could subtract the noise')),
        clip=Row(epsilon=CLIP),
    ),
    # Components for simulations: "*" stands for all others of a kind, and may only refuse.
    **_part("dataset", "sites", "names"),
    **_parts("partition", "iid"),
    **_parts("feature_skew", "none"),
    **_parts("attack", "none"),
    **_parts("compression", "none"),
    **_parts("selection", "uniform"),
    **_parts("distribution", "none"),
    **{
        f"{kind} *": Row(never(f"{SIMULATED}; leave it out"))
        for kind in (
            "dataset",
            "partition",
            "feature_skew",
            "attack",
            "observer",
            "compression",
            "selection",
            "distribution",
        )
    },
    # Methods.
    **_parts("method", "sgd scaffold fednova fedbn", ditto="strength", feddyn="alpha", fedrep="head_epochs"),
    **_part("method", "flower", "app run_config config", Row(never(f"{SIMULATED}; choose another one"))),
    **_part("method", "fedsyn", "classifiers judged sync noise ema", encoder=NO_ENCODER),
    **_part(
        "method",
        "servergen",
        "classifiers judged generator_steps generator_batch generator_lr ema keep",
        Row(secure=SINGLE),
        encoder=NO_ENCODER,
    ),
    **_part(
        "method",
        "spsa",
        "code eps slope directions samples group clip audit_every bounded pool hash_every commutative limit",
        Row(epsilon=NO_NOISE, secure=SINGLE, local=NO_NOISE),
        eps_schedule=Row(kind="schedule"),
    ),
    **_part(
        "method",
        "marginals",
        "epsilon delta noise",
        Row(local=NO_NOISE),
        pooling=Row(secure=only("sum", why="others compare the counts of individual sites")),
    ),
    **_part(
        "method",
        "question",
        "ask columns where smallest",
        Row(local=NO_NOISE),
        epsilon=Row(groups=Values(lambda value: value == "none" or value <= 10, f"{WEAK} 10 or less")),
        delta=Row(groups=Values(lambda value: value <= 1e-3, f"{WEAK} 0.001 or less")),
    ),
    **_part("wrapper", "worker_momentum", "beta"),
    **_part(
        "wrapper",
        "ggeur",
        "mode target prototypes minimum_count upload precision rank pooling bound start penalty balanced sharpness "
        "shrinkage normalise delta",
        Row(local=never("the weight of an update would reveal the label counts; leave it out")),
        epsilon=Row(epsilon=Values(lambda value: value is not None, "its statistics need noise; give it an epsilon")),
        clip=Row(Values(lambda clip: clip is None or CLIP.holds(clip), CLIP.remedy)),
    ),
    **_part("release", "none"),
    **_part("release", "central", "clip multiplier", Row(epsilon=never("the server adds its noise; leave it out"))),
    **_part("release", "local", "multiplier", clip=Row(local=CLIP)),
    # Models, and how samples become their inputs.
    **_parts(
        "model",
        "logistic",
        cnn="channels hidden padding dropout",
        gpt="width layers heads context",
        minilm="norm layers",
        transformers="folder train_new keep_head",
    ),
    **_part(
        "model",
        "mlp",
        "hidden dropout",
        norm=Row(epsilon=Values(lambda norm: norm != "batch", 'it mixes the samples of a batch; set it to "layer"')),
    ),
    **_part(
        "model",
        "resnet",
        "depth groups stem",
        norm=Row(epsilon=Values(lambda norm: norm != "batch", 'it mixes the samples of a batch; set it to "group"')),
    ),
    **_part("model", "hub", "prompt words keep_head", revision=PINNED),
    **_part(
        "model",
        "gan",
        "latent output diversity",
        networks=Row(kind="gan_networks"),
        objective=Row(kind="objective"),
        augment=Row(kind="augmentation"),
        vary=Row(kind="augmentation"),
    ),
    **_parts(
        "gan_networks",
        "",
        dcgan28="generator_channels discriminator_channels hidden spectral",
        dcgan32="generator_channels discriminator_channels hidden spectral",
        mlp="hidden spectral",
    ),
    **_part(
        "gan_networks",
        "gaussian_residual",
        "channels deep anchor",
        Row(epsilon=NO_NOISE, secure=SINGLE, local=NO_NOISE),
    ),
    **_parts("objective", "projection unconditional", acgan="weight", adc="weight adjusted penalty guidance"),
    **_parts("augmentation", "", affine="rotation scale shear shift", cutout="share probability", translate="share"),
    **_parts("augmentation", "", crop="padding", flip="probability"),
    **_parts("subset", "all head", biases="legacy", names="patterns", subspace="size seed"),
    **_parts("subset", "", lora="rank alpha patterns target_modules freeze_a grouped legacy"),
    **_part("encoder", "hub", "size", revision=PINNED),
    **_part("text_encoder", "hub", "batch", revision=PINNED),
    **_part("tokenizer", "hub", revision=PINNED),
    **_parts("encoder", "", patches="filters size pools patches iterations threshold"),
    **_parts("text_encoder", "", minilm="tokens batch layers"),
    **_parts("tokenizer", "word_pieces", byte_pairs="files pairs lower", transformers="folder"),
    **_parts("loss", "absolute_error binary_cross_entropy cross_entropy huber mean_squared_error token_cross_entropy"),
    **_parts(
        "metric",
        "absolute_error accuracy auc balanced_accuracy brier_score calibration_error exact_match_accuracy f1 "
        "exact_match label_accuracy label_f1 mean_squared_error perplexity r_squared token_accuracy",
    ),
    # Training.
    **_parts(
        "optimizer",
        "",
        adam="lr beta1 beta2 epsilon weight_decay",
        adamw="lr beta1 beta2 epsilon weight_decay",
        sgd="lr momentum nesterov weight_decay",
    ),
    **_parts("schedule", "constant", cosine="rounds warmup", exponential="decay", step="every decay"),
    **_parts("engine", "auto deferred native planar reference sequential stacked vmap"),
    # What the server does with updates, or a peer with the models of its neighbours.
    **_parts(
        "server_optimizer",
        "",
        adagrad="lr beta1 tau",
        adam="lr beta1 tau beta2",
        sgd="lr momentum nesterov",
        yogi="lr beta1 tau beta2",
    ),
    **_parts("rule", "mean"),
    **_parts(
        "rule",
        "bulyan caf cge foolsgold krum mda meamed median monna normalised_mean phocas trimmed_mean",
        ROBUST,
        auto="far",
        alignins="top cosine_radius sign_radius",
        flame="noise compare",
        fldetector="window start base columns",
        robust_lr="threshold",
        signguard="lower upper share",
        centred_clipping="centre radius iterations",
        dnc="share steps",
        flag="form length rank iterations regularisation pairs",
        fltrust="root_samples",
        geometric_median="smoothing iterations",
        multi_krum="select",
        sign_majority="step",
        smea="subsets",
        voices="far",
    ),
    **_parts(
        "rule_wrapper",
        "arc nnm",
        ROBUST,
        bucketing="size",
        history="threshold window",
        clip="radius",
        delta_sum="scale",
        variance_correction="policy tolerance limit",
    ),
    **_parts(
        "topology",
        "complete exponential line one_peer_exponential ring star torus",
        epidemic="fanout",
        erdos_renyi="redraw degree",
        file="path edges",
        k_regular="redraw degree",
        scale_free="redraw attach",
        small_world="redraw degree rewire",
    ),
}


def sample_guarantee(experiment: Experiment) -> tuple[float, float] | None:
    """Return the (epsilon, delta) per sample that noise of the sites guarantees for the whole run, if any."""
    method = experiment.training.method
    section = experiment.privacy
    if registry.declared("method", method.name).traits.once:
        epsilon = method.params.get("epsilon")
        return (epsilon, method.params.get("delta", section.delta)) if isinstance(epsilon, float | int) else None
    return (section.epsilon, section.delta) if section.epsilon is not None and section.per_sample else None


def noisy_parts(experiment: Experiment) -> list[Mapping[str, Any]]:
    """Return the parameters of the method and the wrappers that have an epsilon of their own."""
    parts = [part.params for part in (experiment.training.method, *experiment.training.wrappers)]
    return [part for part in parts if isinstance(part.get("epsilon"), float | int)]


@dataclass(frozen=True)
class Policy:
    """The allowlist under the protections that are in force.

    Attributes:
        protections: The columns of the table that apply.
        noisy_statistics: Whether the method or a wrapper has an epsilon of its own.
    """

    protections: frozenset[str]
    noisy_statistics: bool = False

    @classmethod
    def of(cls, experiment: Experiment, allow: AllowSection) -> Policy:
        in_force = {
            "epsilon": allow.epsilon is not None or sample_guarantee(experiment) is not None,
            "secure": experiment.privacy.sums == "secure",
            "groups": allow.epsilon is None and allow.smallest_group > 1,
            "local": experiment.privacy.release.name == "local",
        }
        return cls(frozenset(name for name, holds in in_force.items() if holds), bool(noisy_parts(experiment)))

    @property
    def guarded(self) -> bool:
        """Whether the site's noise must cover everything that it computes from its rows."""
        return bool(self.protections & {"epsilon", "local"})

    @property
    def noisy(self) -> bool:
        """Whether the site adds noise to any answer. Failures and the choice of held-out rows must not bypass it."""
        return self.guarded or self.noisy_statistics

    def refusals(self, experiment: Experiment) -> Iterator[str]:
        """Yield a message for each setting, component and parameter that the site does not accept."""
        for section, table in experiment.model_dump(exclude={*UNUSED}).items():
            if section == "model":  # whose further keys are the parameters of the model
                keys = type(experiment.model).model_fields.keys() - {"name"}
                part = {key: value for key, value in table.items() if key not in keys}
                table = {key: value for key, value in table.items() if key in keys} | {"name": part}
            for key, value in table.items():
                yield from self.of_setting(f"{section}.{key}", f"{section}.{key}", value)

    def of_setting(self, name: str, path: str, value: Any) -> Iterator[str]:
        """Yield the refusals of one setting. `name` is its row, and `path` its place in the experiment."""
        row = TABLE.get(name)
        if row is None and isinstance(value, Mapping) and value:
            for key, inner in value.items():
                yield from self.of_setting(f"{name}.{key}", f"{path}.{key}", inner)
        elif row is None or not row.kind:
            yield from self._check_value(row, path, value)
        else:
            yield from self._check_value(row, path, value)
            for part in value if isinstance(value, list | tuple) else [value]:
                yield from self.of_part(row.kind, path, {"name": part} if isinstance(part, str) else part)

    def of_part(self, kind: str, path: str, part: Mapping[str, Any]) -> Iterator[str]:
        """Yield the refusals of one component, which is given by its name and parameters."""
        if ":" in part["name"]:  # the site's own code, which allow.parts has accepted
            return
        name = f"{kind} {registry.registered_as(kind, part['name'])}"
        if f"{name}.revision" in TABLE:  # a reader lists only the parameters that were set
            part = {"revision": None, **part}
        refusals = [*self._check_value(TABLE.get(name) or TABLE.get(f"{kind} *"), path, part["name"])]
        yield from refusals
        for key in () if refusals else part.keys() - {"name"}:
            yield from self.of_setting(f"{name}.{key}", f"{path.removesuffix('.name')}.{key}", part[key])

    def _check_value(self, row: Row | None, path: str, value: Any) -> Iterator[str]:
        setting = path if value is None else f"{path} = {toml_value(value)}"
        if row is None:
            yield f"{setting} is not among what this version of fedgen accepts at a site"
            return
        for protection, words in PROTECTIONS.items():
            values: Values = vars(row)[protection]
            if protection in {"always", *self.protections} and not values.holds(value):
                yield f"{setting} is refused {words}: {values.remedy}"
