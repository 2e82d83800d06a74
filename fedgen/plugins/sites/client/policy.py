"""The allowlist of a site: which settings and components it accepts, by `fedgen.settings.allowlist`."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedgen import registry
from fedgen.files.toml_json import toml_value
from fedgen.plugins.sites.client.site_file import AllowSection
from fedgen.settings.allowlist import TABLE, Checker, PolicyRow, Values
from fedgen.settings.allowlist import UNUSED as UNUSED
from fedgen.settings.experiment import Experiment

PROTECTIONS = {
    "always": "at a site",
    "epsilon": "under a sample-level epsilon",
    "secure": 'with privacy.sums = "secure"',
    "groups": "under allow.smallest_group",
    "local": 'with privacy.release = "local"',
}
"""The phrase with which a refusal names each protection, which is a column of the classification `TABLE`."""


def sample_guarantee(experiment: Experiment) -> tuple[float, float] | None:
    """Return the (epsilon, delta) per sample that noise of the sites guarantees for the whole run, if any."""
    method = experiment.training.method
    section = experiment.privacy
    if registry.declared_class("method", method.name).traits.one_shot:
        epsilon = method.params.get("epsilon")
        return (epsilon, method.params.get("delta", section.delta)) if isinstance(epsilon, float | int) else None
    return (section.epsilon, section.delta) if section.epsilon is not None and section.per_sample else None


def noisy_parts(experiment: Experiment) -> list[Mapping[str, Any]]:
    """Return the parameters of the method and the wrappers that have an epsilon of their own."""
    parts = [part.params for part in (experiment.training.method, *experiment.training.wrappers)]
    return [part for part in parts if isinstance(part.get("epsilon"), float | int)]


@dataclass(frozen=True)
class Policy:
    """The allowlist under the `protections` in force, which are columns of the classification `TABLE`.

    `noisy_statistics` is set if the method or a wrapper has an epsilon of its own.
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
    def requires_noise(self) -> bool:
        """Whether the site's noise must cover everything that it computes from its rows."""
        return bool(self.protections & {"epsilon", "local"})

    @property
    def noisy(self) -> bool:
        """Whether the site adds noise to any answer. Failures and the choice of held-out rows must not bypass it."""
        return self.requires_noise or self.noisy_statistics

    def refusals(self, experiment: Experiment) -> Iterator[str]:
        """Yield a message for each setting, component and parameter that the site does not accept."""
        return Checker(TABLE, self._check_value).of_tables(experiment.model_dump())

    def of_part(self, kind: str, path: str, part: Mapping[str, Any]) -> Iterator[str]:
        """Yield the refusals of one component, which is given by its name and parameters."""
        return Checker(TABLE, self._check_value).of_part(kind, path, part)

    def _check_value(self, row: PolicyRow | None, path: str, value: Any) -> Iterator[str]:
        setting = path if value is None else f"{path} = {toml_value(value)}"
        if row is None:
            yield f"{setting} is not among what this version of fedgen accepts at a site"
            return
        for protection, phrase in PROTECTIONS.items():
            values: Values = vars(row)[protection]
            if protection in {"always", *self.protections} and not values.holds(value):
                yield f"{setting} is refused {phrase}: {values.remedy}"
