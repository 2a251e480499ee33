"""The statements, and the pipeline that reads one. Checks never see the known answer."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agentraft_ray import OutputRejected, Pipeline, Step, StepContext, Task, llm
from agentraft_ray._serving.settings import EngineOptions

LENGTHS = {"4 to 5": range(4, 6), "6 to 9": range(6, 10), "10 to 20": range(10, 21)}
TRAINING_LENGTH = "4 to 5"  # A fine-tuned model has seen these tables, and is not tested on them.
TIMEOUT_S = 3600.0  # A local model answers its queue slowly.
# On a CPU, vLLM caches blocks of 128 tokens, and would compute half the instructions again.
ENGINE: EngineOptions = {"server_args": ["--block-size", "32"]}
HINT = "Copy one figure of the line, with its parentheses if it has any."
INSTRUCTIONS = """\
Extract the amounts of this year and last year from a line of a financial statement, exactly as \
printed.

Line: Trade payables $12,480 $9,115
{"first_number": "$12,480", "second_number": "$9,115"}
Line: Disposals (37.5) 14.0
{"first_number": "(37.5)", "second_number": "14.0"}
Line: Grants received — 260
{"first_number": "—", "second_number": "260"}
Line: Leases (2) 731 (1,204) 88
{"first_number": "731", "second_number": "(1,204)"}
Line: Tax paid (4,906) (5,310)
{"first_number": "(4,906)", "second_number": "(5,310)"}"""


@dataclass
class Figure:
    first_number: str


@dataclass(frozen=True)
class Statement:
    """The lines of a table, the first figure of each, and the printed total of those figures."""

    lines: list[str]
    answer: list[float]
    total: float

    def task(self) -> Task:
        lines = {f"line{number}": line for number, line in enumerate(self.lines)}
        return Task("Read the statement", {**lines, "total": self.total})

    def adds_up(self, values: Sequence[float]) -> bool:
        return _adds_up([*values], self.total)


def load(folder: Path, count: int | None) -> dict[str, list[Statement]]:
    """Return the first `count` statements of each range of lengths, or all of them."""
    rows = msgspec.json.Decoder(Statement).decode_lines((folder / "statements.jsonl").read_bytes())
    return {
        name: [row for row in rows if len(row.lines) in lengths][:count]
        for name, lengths in LENGTHS.items()
    }


def amount(text: str) -> float | None:
    """Return the value of the figure that starts `text`, or None. A dash is zero."""
    text = re.sub("[\u2013\u2014\u2212]", "-", re.sub(r"[$£€,]", "", text))
    text = re.sub(r"\( +", "(", text).strip().partition(" ")[0]
    if text in ("-", "--"):
        return 0.0
    found = re.fullmatch(r"([(-])?(\d+(?:\.\d+)?)\)?", text)
    return float(found[2]) * (-1 if found[1] else 1) if found else None


def split_words(line: str) -> list[str]:
    """Return the words of a line. An opening parenthesis stays with its figure."""
    return line.replace("( ", "(").split()


def read_by_rule(line: str) -> float | None:
    """Return the first of the figures that end a line, without a model.

    Percentages and symbols belong to the figures. A year, or a day before a comma, ends the label.
    """
    words = split_words(line.replace("$ ", "$"))
    first = ""
    for word in reversed(words[1:]):
        is_cell = amount(word) is not None or re.search(r"(?i)%|^n/?[am]$|^\W+$", word)
        if not is_cell or re.fullmatch(r"20[012]\d|\d+,", word):
            break
        first = word
    return amount(first)


def _adds_up(output: list[float], total: float) -> bool:
    return math.isclose(sum(output), total, rel_tol=0, abs_tol=1e-6)


def pipeline(
    length: int,
    models: Sequence[str],
    url: str,
    *,
    is_verified: bool,
    candidates: int | None = None,
) -> Pipeline:
    """Return a chain that reads each line with the first of `models` whose reply passes.

    With `candidates`, the first model retries four times with that many samples.
    """
    names = [f"openai:{name}" for name in models]
    retries = None  # Stages replace retries.
    if len(models) == 1:
        retries = 4 if candidates else 0

    def reader(number: int) -> Step:
        def is_in_line(output: Figure, task: Task) -> bool:
            words = split_words(task.inputs[f"line{number}"])
            if amount(output.first_number) not in set(map(amount, words)) - {None}:
                raise OutputRejected(HINT)
            return True

        read = llm(
            f"Line: {{line{number}}}",
            system=INSTRUCTIONS,
            output=Figure,
            model=names,
            candidates=candidates,
            base_url=url,
            api_key="none",
            timeout_s=TIMEOUT_S,
        )
        return Step(
            f"read{number}",
            read,
            verifier=is_in_line if is_verified else None,
            max_retries=retries,
        )

    def collect(ctx: StepContext) -> list[float]:
        found = [amount(ctx.outputs[f"read{number}"].first_number) for number in range(length)]
        if None in found:
            raise OutputRejected("A reply is not a number.")
        return [value for value in found if value is not None]

    last = Step("collect", collect, max_retries=0, verifier=_adds_up if is_verified else None)
    return Pipeline([*map(reader, range(length)), last])
