"""Reads the records of a table in any supported format."""

import os
from pathlib import Path

from agentraft_ray._files.object_stores import open_object, remote_url
from agentraft_ray._files.tables.arrow import read_parquet
from agentraft_ray._files.tables.base import Columns, Records, TableFile, is_blank, reporting_damage
from agentraft_ray._files.tables.delimited import read_delimited
from agentraft_ray._files.tables.json_arrays import is_json_array
from agentraft_ray._files.tables.json_rows import read_json
from agentraft_ray._files.tables.lines import is_compressed
from agentraft_ray._files.tables.workbooks import read_workbook

FORMATS = {
    ".parquet": "parquet",
    ".pq": "parquet",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "jsonl",  # Or one array.
    ".csv": "csv",
    ".tsv": "tsv",
    ".xlsx": "workbook",
    ".xlsm": "workbook",
    ".xls": "workbook",
    ".ods": "workbook",
}


def table_suffix(name: str) -> str:
    """Return the suffix of a file in lower case, without that of its compression."""
    return Path(Path(name).stem if is_compressed(name) else name).suffix.lower()


def table_format(name: str) -> str | None:
    """Return the format for a file name, or None if it is not a table format."""
    return FORMATS.get(table_suffix(name))


def file_at(location: str | os.PathLike[str]) -> TableFile:
    """Return the file at a path, or at the URL of an object store."""
    url = os.fspath(location)
    return TableFile(url, lambda: open_object(url) if remote_url(url) else Path(url).open("rb"))


def read_table(file: TableFile, columns: Columns, default_format: str = "csv") -> Records:
    """Yield the numbered records of a file. Blank rows are skipped.

    Raises:
        InvalidConfig: The file is unavailable or damaged, is not UTF-8, or has no valid header.
    """
    with reporting_damage(file.name):
        match table_format(file.name) or default_format:
            case "parquet":
                records = read_parquet(file, columns)
            case "workbook":
                records = read_workbook(file, columns)
            case "jsonl":
                is_array = table_suffix(file.name) == ".json" and is_json_array(file)
                records = read_json(file, columns, is_array=is_array)
            case kind:
                records = read_delimited(file, columns, "\t" if kind == "tsv" else ",")
        for number, record in records:
            has_cells = isinstance(record, dict) and record
            if columns.is_verbatim or not (has_cells and is_blank(record.values())):
                yield number, record
