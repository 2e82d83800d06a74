"""A long line that almost matches a pattern is read in linear time."""

from datetime import date
from time import process_time

import pytest

from fedgen.basics.sharing import credentials, masking
from fedgen.files import delimited, edge_lists, toml_json
from fedgen.plugins.tables.dates import Shorthand, _split_time
from fedgen.plugins.tables.inference.totals import GROUP_TOTAL
from fedgen.server.pools.project.files import IMPORTED
from fedgen.server.pools.project.mentions import IMPORT_STATEMENT
from fedgen.settings.parsing import parse_values

LENGTH = 40_000


@pytest.mark.parametrize(
    ("read", "unit"),
    [
        (delimited.is_libsvm, "400,"),
        (delimited.is_libsvm, "1"),
        (lambda line: delimited.is_libsvm(f"1 {line}"), "12:34 "),
        (delimited.NUMERIC.fullmatch, "1"),
        (edge_lists.WEIGHT.fullmatch, "{'weight':"),
        (toml_json.replace_typography, '\\"'),
        (toml_json.NUMBER.findall, "-"),
        (toml_json._nesting_depth, '\\"'),
        (lambda cell: _split_time(f"{cell} 1:00", Shorthand(date.max, date.max, True)), ","),
        (GROUP_TOTAL.fullmatch, " "),
        (masking.PLACEHOLDER.search, "{"),
        (IMPORTED.findall, "\n"),
        (IMPORT_STATEMENT.findall, " \n"),
        (lambda values: parse_values(f"label=a{values}"), "["),
        (lambda name: credentials.is_requested(name, ["other"]), '["'),
    ],
)
def test_a_long_line_that_ends_in_a_word_is_read_at_once(read, unit):
    start = process_time()
    read(unit * (LENGTH // len(unit)) + "label")
    assert process_time() - start < 0.3


def test_the_commas_of_nested_values_separate_no_values():
    values = 'model.rates=[[1, 2], [3]],{a = {b = 1}, c = "}"},'
    assert parse_values(values)[1] == [[[1, 2], [3]], {"a": {"b": 1}, "c": "}"}]
