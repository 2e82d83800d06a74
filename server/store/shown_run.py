"""A stored run as reports and tables read it: with fractions for the metrics that the user's code gave in per cent."""

from functools import cached_property

from fedgen.evaluation.units import Units
from fedgen.server.store.stored_run import Record, StoredRun
from fedgen.tracking.as_fractions import record_with_fractions
from fedgen.tracking.record import RoundRecord


class ShownRun(StoredRun):
    """A `StoredRun` whose records and result have every metric such as accuracy as a fraction."""

    @cached_property
    def _stored(self) -> StoredRun:
        return StoredRun(self.folder, self.strict, self.notices, known_records=self.known_records)

    @cached_property
    def environment(self) -> Record:
        return self._stored.environment

    @cached_property
    def units(self) -> Units:
        """The units in which the run has stored its metrics."""
        result = super().result
        of_result = result.get("metrics"), result.get("initial_metrics")
        return Units.recorded_in(self.environment).after(*of_result, *(each.metrics for each in self._stored.records))

    @cached_property
    def records(self) -> tuple[RoundRecord, ...]:
        return tuple(record_with_fractions(record, self.units) for record in self._stored.records)

    @cached_property
    def result(self) -> Record:
        converted = {
            key: self.units.as_fractions(value) if key.endswith("metrics") else value
            for key, value in super().result.items()
        }
        if isinstance(best := converted.get("best"), dict):
            converted["best"] = {**best, "metrics": self.units.as_fractions(best.get("metrics"))}
        return converted
