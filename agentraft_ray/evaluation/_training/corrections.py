"""Derives the unsupported spans of an output from a human's correction of it.

A correction marks the words that it deletes or replaces. It marks nothing if it only adds words, or
if it keeps less than a third of them. A wrong output without spans does not train the model, but
still measures it.
"""

import difflib
import re
from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.verifier.calibration._cases import AUDIT
from agentraft_ray.verifier.vllm._spans import output_text

_WORD = re.compile(r"\w+(?:[.,'’]\w+)*")
# A text with fewer of the output's words is another answer, and does not show what was wrong.
_MIN_KEPT_SHARE = 1 / 3
_MAX_WORDS = 10_000  # The comparison can take quadratic time.


def with_spans(outputs: Sequence[LabelledOutput]) -> list[LabelledOutput]:
    """Return the outputs, with spans for each wrong output that has a correction."""
    corrections = {
        _subject(output): output.case.request.output
        for output in outputs
        if output.case.is_right
        and output.case.origin in (AUDIT, "log:corrected")
        and output.case.request.task.id
    }
    marked = []
    for output in outputs:
        case = output.case
        correction = corrections.get(_subject(output), ...) if case.answer is ... else case.answer
        if not case.is_right and not case.spans and correction is not ...:
            spans = removed_spans(output_text(case.request.output), output_text(correction))
            case = replace(case, spans=spans)
        marked.append(output._replace(case=case))
    return marked


def _subject(output: LabelledOutput) -> tuple[str, str]:
    return output.case.request.task.id, output.case.request.step.name


def removed_spans(text: str, correction: str) -> tuple[tuple[int, int], ...]:
    """Return the offsets of the words that a correction has deleted or replaced.

    Case, spacing and punctuation between words do not count.

    >>> removed_spans("Ann paid 30 EUR in May.", "Ann paid 3 EUR")
    ((9, 11), (16, 22))
    """
    words = list(_WORD.finditer(text))
    corrected = _WORD.findall(correction.casefold())
    if max(len(words), len(corrected)) > _MAX_WORDS:
        return ()
    original = [word[0].casefold() for word in words]
    matcher = difflib.SequenceMatcher(None, original, corrected, autojunk=False)
    if sum(block.size for block in matcher.get_matching_blocks()) < _MIN_KEPT_SHARE * len(words):
        return ()
    return tuple(
        (words[start].start(), words[end - 1].end())
        for change, start, end, _, _ in matcher.get_opcodes()
        if change in ("delete", "replace")
    )
