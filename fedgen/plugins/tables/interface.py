"""The functions of this package that the rest of fedgen uses, through `registry.tables()`."""

from collections.abc import Mapping
from pathlib import Path

import torch

from fedgen.basics.arrays import Array
from fedgen.basics.table_file_format import PLAIN, Format
from fedgen.contracts.generators import StandaloneGenerator
from fedgen.contracts.table import Tables
from fedgen.files.table_file import Cells, TableFile
from fedgen.parameters import Tensors
from fedgen.plugins.tables.cells import cells_of, conditions_of, file_cells
from fedgen.plugins.tables.columns import NOTATION_PARSERS
from fedgen.plugins.tables.declared.private_runs import check_declared
from fedgen.plugins.tables.drafting.draft import suggested_schema
from fedgen.plugins.tables.schema import Schema
from fedgen.plugins.tables.synthetic.drawn_schema import grids_of
from fedgen.plugins.tables.synthetic.row_sampler import RowGenerator
from fedgen.plugins.tables.synthetic.similarity import evaluate_tables


def _write_rows(path: Path, schema: Schema, rows: Mapping[str, Array], format: Format) -> None:
    time_columns = [column.name for column in schema.columns if column.kind in NOTATION_PARSERS]
    form = (schema.form if format == "table" else PLAIN).with_days(time_columns)
    as_text = path.suffix.lower() != ".parquet"
    table: Mapping[str, Cells] = {name: file_cells(cells) for name, cells in rows.items()} if as_text else rows
    with TableFile(path, form) as file:
        file.add(table)


def _load_sampler(schema: Schema, tensors: Tensors, features: int, even: bool) -> StandaloneGenerator:
    sampler = RowGenerator.of(schema, grids_of(schema), tensors, features, even).ready
    sampler.draw_values(torch.zeros(1, dtype=torch.int64), 0)  # raises if the tensors do not fit
    return sampler


INTERFACE = Tables(
    read_schema=Schema.of,
    suggest_schema=suggested_schema,
    check_declared=check_declared,
    cells_of=cells_of,
    conditions_of=conditions_of,
    write_rows=_write_rows,
    load_sampler=_load_sampler,
    evaluate=evaluate_tables,
)
