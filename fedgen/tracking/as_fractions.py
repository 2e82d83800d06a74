"""Converts records and results for display, if the user's code has given metrics in per cent."""

from dataclasses import replace

from fedgen.evaluation.units import Units
from fedgen.tracking.record import RoundRecord
from fedgen.tracking.result import Result


def record_with_fractions(record: RoundRecord, units: Units) -> RoundRecord:
    if not units.in_per_cent:
        return record
    peers = {name: [units.as_fraction(name, value) for value in values] for name, values in record.peers.items()}
    return replace(record, metrics=units.as_fractions(record.metrics), peers=peers)


def result_with_fractions(result: Result, known: Units) -> Result:
    """Convert the metrics that are `known` to be in per cent, and those whose values show it."""
    units = known.after(result.metrics, result.initial_metrics, *(record.metrics for record in result.records))
    if not units.in_per_cent:
        return result
    return replace(
        result,
        metrics=units.as_fractions(result.metrics),
        initial_metrics=units.as_fractions(result.initial_metrics),
        best=result.best and replace(result.best, metrics=units.as_fractions(result.best.metrics)),
        records=tuple(record_with_fractions(record, units) for record in result.records),
    )
