"""The fields that six systems extracted from the invoices, statements and forms of DocuBench."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any

from benchmarks.consensus import labels
from benchmarks.datasets.sources import Files, Row, Source

SYSTEMS = ("gemini", "claude", "gpt", "docupipe_standard", "docupipe_high", "extend")
SOURCE = Source(
    "DocuPipe/DocuBench",
    "43fae2ef207bb4910bd8f365d1d9ca77b4ecbcce",
    ("labels", "schemas", *(f"results/{system}" for system in SYSTEMS)),
    licence="CC BY 4.0",  # The documents themselves have other licences, and are not read.
    sha256="2cff382b09580b85666f9718153e520c840f20d6f7dd9aa080897e8cc1a1e604",
)
# Assumed US dollars per million input and output tokens, for results without a recorded cost.
_PRICES = {"gemini-3.5-flash": (1.5, 9.0), "claude-sonnet-4-6": (3.0, 15.0), "gpt-5.5": (5.0, 30.0)}
# A rotated copy of a document belongs to the group of the original.
_ORIGINALS = {"7ZhgzAzp": "FiFgt4a6", "B0nA2c30": "vBIz5dut"}


def convert(files: Mapping[Source, Files]) -> dict[str, list[Row]]:
    """Return one row per document, with one sample per system."""
    names = [PurePosixPath(path).stem for path in files[SOURCE] if path.startswith("labels/")]
    return {"documents.jsonl.gz": [_document(files[SOURCE], name) for name in names]}


def is_development(row: Row) -> bool:
    """Return whether the votes by field were developed on this document."""
    return int(row["group"], 16) % 2 == 0


def _document(files: Files, name: str) -> Row:
    schema = json.loads(files[f"schemas/{name}.json"])
    gold = _within(schema, json.loads(files[f"labels/{name}.json"]))
    samples = []
    for system in SYSTEMS:
        result = json.loads(files[f"results/{system}/{name}.json"])
        output = _within(schema, result["data"])
        wrong_fields = labels.count_wrong_fields(gold, output)
        samples.append(
            {
                "model": result.get("meta", {}).get("model", system),
                "output": output,
                "wrong": wrong_fields > 0,
                "wrong_fields": wrong_fields,
                "usd": round(_cost(result), 8),
            }
        )
    return {
        "id": f"documents/{name}",
        "set": "documents",
        "group": hashlib.sha256(_ORIGINALS.get(name, name).encode()).hexdigest()[:12],
        "goal": "Extract the fields of the document.",
        "inputs": {"schema": _types(schema)},
        "gold": gold,
        "fields": labels.count_fields(gold),
        "samples": samples,
    }


def _cost(result: Row) -> float:
    if result["cost"] is not None:
        return float(result["cost"])
    usage = result["meta"]["usage"]
    input_tokens: int = usage.get("input_tokens") or usage["promptTokenCount"]
    output_tokens: int = usage.get("output_tokens") or usage["totalTokenCount"] - input_tokens
    input_price, output_price = _PRICES[result["meta"]["model"]]
    return (input_tokens * input_price + output_tokens * output_price) / 1e6


def _within(schema: Row, value: Any) -> Any:
    """Return a value without the fields that its schema does not name."""
    if isinstance(value, dict) and "properties" in schema:
        fields = schema["properties"]
        return {name: _within(fields[name], part) for name, part in value.items() if name in fields}
    if isinstance(value, list):
        return [_within(schema.get("items", {}), item) for item in value]
    return value


def _types(schema: Row) -> Row:
    """Return a schema without its descriptions and examples."""
    kept: Row = {key: schema[key] for key in ("type", "enum", "format") if key in schema}
    if "properties" in schema:
        kept["properties"] = {name: _types(part) for name, part in schema["properties"].items()}
    if "items" in schema:
        kept["items"] = _types(schema["items"])
    return kept
