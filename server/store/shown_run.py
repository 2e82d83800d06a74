"""A stored run as reports and tables read it: with fractions for the metrics that the user's code gave in per cent."""

from __future__ import annotations

from dataclasses import replace

from fedgen.basics.lazy import lazy_property
from fedgen.evaluation.units import Units
from fedgen.server.store.file_names import ENVIRONMENT
from fedgen.server.store.stored_run import Record, StoredRun
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result


class ShownRun(StoredRun):
    """A `StoredRun` whose records and result have every metric such as accuracy as a fraction."""

    @lazy_property
    def _stored(self) -> StoredRun:
        return StoredRun(self.folder, self.strict, self.notices)

    @lazy_property
    def environment(self) -> Record:
        return self._stored.environment

    @lazy_property
    def units(self) -> Units:
        """The units in which the run has stored its metrics."""
        result = super().result
        of_result = result.get("metrics"), result.get("initial_metrics")
        return Units.recorded_in(self.environment).after(*of_result, *(each.metrics for each in self._stored.records))

    @lazy_property
    def records(self) -> tuple[RoundRecord, ...]:
        return tuple(_convert_record(record, self.units) for record in self._stored.records)

    @lazy_property
    def result(self) -> Record:
        converted = {
            key: self.units.as_fractions(value) if key.endswith("metrics") else value
            for key, value in super().result.items()
        }
        if isinstance(best := converted.get("best"), dict):
            converted["best"] = {**best, "metrics": self.units.as_fractions(best.get("metrics"))}
        return converted


def with_fractions(result: Result) -> Result:
    """Convert the metrics of a result as `ShownRun` does."""
    recorded = Units.recorded_in(StoredRun(result.folder).contents(ENVIRONMENT))
    units = recorded.after(result.metrics, result.initial_metrics, *(record.metrics for record in result.records))
    if not units.in_per_cent:
        return result
    return replace(
        result,
        metrics=units.as_fractions(result.metrics),
        initial_metrics=units.as_fractions(result.initial_metrics),
        best=result.best and replace(result.best, metrics=units.as_fractions(result.best.metrics)),
        records=tuple(_convert_record(record, units) for record in result.records),
    )


def _convert_record(record: RoundRecord, units: Units) -> RoundRecord:
    if not units.in_per_cent:
        return record
    peers = {name: [units.as_fraction(name, value) for value in values] for name, values in record.peers.items()}
    return replace(record, metrics=units.as_fractions(record.metrics), peers=peers)
