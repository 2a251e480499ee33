"""The test messages of BANKING77, with the classes that GPT-4 and GPT-3.5 gave them."""

import csv
import hashlib
import io
from collections.abc import Mapping

from benchmarks.datasets.sources import Files, Row, Source

MESSAGES = Source(
    "PolyAI-LDN/task-specific-datasets",
    "57ec275d8078af65b7731c2a98be812d844a6d6b",
    ("banking_data/test.csv",),
    licence="CC BY 4.0",
    sha256="1902857833de52fa6d57e690152a3ce52121df24bb76d66d6b5d11aa1cf0dc18",
)
REPLIES = Source(
    "stoyian/OCaTS",
    "26d5acf9298ef0336041b4ab6fada39d23ab5b70",
    ("data/raw/banking77/test.csv",),
    licence="MIT",
    sha256="3a0659ac560e61c0a75cf92d61138d9183593b3b1fb8527332d8ce714221a782",
)
# The file does not name the model of `gpt-label`. GPT-4 is inferred from the other columns.
_COLUMNS = {
    "gpt-4": "gpt-label",
    "gpt-3.5-turbo": "gpt35-label_rep",
    "gpt-4 (other examples)": "gpt4-label_nonrep",
}


def convert(files: Mapping[Source, Files]) -> dict[str, list[Row]]:
    """Return one row per message. A reply that is not a class becomes None."""
    pairs = list(zip(_read_csv(files[MESSAGES]), _read_csv(files[REPLIES]), strict=True))
    class_names = {reply["label"]: message["category"] for message, reply in pairs}
    # The source is ordered by class, and the benchmark labels the first rows.
    shuffled = sorted(range(len(pairs)), key=lambda position: _sha256(f"banking{position}"))
    rows = []
    for number, position in enumerate(shuffled):
        message, reply = pairs[position]
        text, gold = " ".join(message["text"].split()), message["category"]
        outputs = {model: class_names.get(reply[column]) for model, column in _COLUMNS.items()}
        rows.append(
            {
                "id": f"banking/{number}",
                "set": "banking",
                "group": _sha256(text.lower())[:12],
                "goal": "Name the intent of the customer's message.",
                "inputs": {"text": text},
                "gold": gold,
                "samples": [
                    {"model": model, "output": output, "wrong": output != gold}
                    for model, output in outputs.items()
                ],
            }
        )
    return {"banking.jsonl.gz": rows}


def _read_csv(files: Files) -> list[dict[str, str]]:
    [content] = files.values()
    return list(csv.DictReader(io.StringIO(content.decode())))


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
