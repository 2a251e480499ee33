"""The part of a failed command's output that fits into a hint. It starts with the failure.

Both ends of the output are kept. Of the rest, up to 20 lines are kept that name a failure, such as
those that start with `FAIL` or `not ok`. A hint has 1,500 characters of these, from the first
failure on, followed by up to 4,000 of the rejected diff. Colours are removed, paths in the copy
become relative, and the values of secret variables are masked. A line that quotes one of the
folder's files keeps its paths.
"""

import re
from itertools import groupby

from agentraft_ray._folders.running.processes import FAILURE_LINE

_MAX_CHARS = 1_500
_GAP = "\n[...]\n"
# The headings of pytest, unittest, Cargo, Vitest and Jest. A passed test may log an "ERROR" too.
_REPORT = re.compile(
    r"(?m)^(=+ (FAILURES|ERRORS) =+$|(?<=={70}\n)(FAIL|ERROR): |failures:$| ?FAIL +\S)"
)
_FIRST_FAILURE = re.compile(rf"{FAILURE_LINE}|\nTraceback \(most recent call last\)")
_PROGRESS = re.compile(
    r"(?m)^((\S+ )?[.FEsxX]* *\[ *\d+%\]|[.FEsxX]+|.* (PASSED|SKIPPED) .*%\]|.* \.\.\. ok"
    r"| *(ok|PASS|--- PASS:|=== RUN|✓|✔|Compiling)( .*)?)\n"
)


def summarize(output: str) -> str:
    """Return the first failure of an output, the names of later ones, and the output's end.

    The lines before the failure follow, because they may have its cause. After a runner's own
    report, they get only the room that is left.
    """
    text = f"\n{output.strip()}"
    heading = _REPORT.search(text)
    failure = heading or _FIRST_FAILURE.search(text)
    if failure is None:
        return _shorten(_PROGRESS.sub("", text).strip(), _MAX_CHARS)
    earlier = _PROGRESS.sub("", f"{text[: failure.start()]}\n").strip()
    reserved = 0 if heading else min(len(earlier), _MAX_CHARS // 5)
    report = _shorten(text[failure.start() :].strip(), _MAX_CHARS - reserved)
    earlier = _last_lines(earlier, _MAX_CHARS - len(report))
    return f"{report}\n[earlier output]\n{earlier}" if earlier else report


def _shorten(text: str, max_chars: int) -> str:
    if len(text) > max_chars:
        text = "\n".join(line for line, _ in groupby(text.split("\n")))
    if len(text) <= max_chars:
        return text
    share = max_chars * 2 // 5
    head = _first_lines(text, max_chars // 5)
    middle = text[len(head) : len(text) - len(_last_lines(text, share))]
    failures = _first_lines("\n".join(dict.fromkeys(re.findall(FAILURE_LINE, middle))), share)
    tail = _last_lines(text, max_chars - len(head) - len(failures))
    return _GAP.join(filter(None, [head, failures, tail]))


def _first_lines(text: str, max_chars: int) -> str:
    """Return the whole lines that fit, or a part of the first line if that is too long."""
    if len(text) <= max_chars:
        return text
    return text[: max_chars + 1].rpartition("\n")[0] or text[:max_chars]


def _last_lines(text: str, max_chars: int) -> str:
    return _first_lines(text[::-1], max_chars)[::-1] if max_chars > 0 else ""
