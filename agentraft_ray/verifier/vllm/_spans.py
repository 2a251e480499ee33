"""The inputs and verdicts of a span model, which gives each token of an output a risk.

Training and verdicts build their inputs here. Every span model gets the same template. It is that
of RAGTruth (Niu et al., arXiv:2401.00396), on which public models such as LettuceDetect's were
trained.

The template is in English. The goals are its question, and each input, earlier output and source in
the trace is a passage. On a test checkpoint, the score of each token equals that of the package
`lettucedetect` 0.2.3.
"""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agentraft_ray._serving.encoders.tokenizer import Tokenizer
from agentraft_ray._values.content import parse_if_json, texts_in
from agentraft_ray._values.quoting import evidence_line, quote_value
from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.verifier._base import VerifyInput, is_empty
from agentraft_ray.verifier._evidence import sentences
from agentraft_ray.verifier._node_sources import list_generated, remove_generated
from agentraft_ray.verifier._prompt import compact
from agentraft_ray.verifier._trace_sources import DOUBTFUL, sources_in, without_hints
from agentraft_ray.verifier.vllm._prompts import Prompter

_MAX_CHARS = 2_000_000  # A longer text is not even tokenized.
_MIN_REPEATED_CHARS = 100  # A prompt does not repeat an input of this length.
_MAX_QUOTED_SPANS = 3
_MAX_QUOTED_CHARS = 200
_MAX_WORD_CHARS = 20  # A span grows to whole words, but some scripts have no spaces.
_LETTERS = re.compile(r"[^\W_]+")
_MARKS = r"\u0300-\u036f\u0900-\u0dff"  # Accents and Indic vowel signs are not letters.
_WORD_PART = re.compile(rf"(?:[\w{_MARKS}]|[.,'’:-](?=\w)){{0,{_MAX_WORD_CHARS}}}")


class UnreadableOutput(Exception):
    """The model cannot score an output. The message is the reason for an abstention."""


@dataclass(frozen=True, slots=True)
class SpanQuestion:
    """The inputs of a span model for one output.

    Attributes:
        text: The output as the model reads it.
        tokens: The token ids of `text`.
        parts: Consecutive parts of `tokens`. An output of ordinary length has one part.
        inputs: For each part in turn, one input for each window of the sources.
    """

    text: str
    tokens: list[int]
    parts: list[list[int]]
    inputs: list[list[int]]

    @property
    def windows(self) -> int:
        """The number of windows in which the model reads the sources."""
        return len(self.inputs) // len(self.parts)

    def risks(self, rows: Sequence[Sequence[float]]) -> list[float]:
        """Return each token's lowest risk over the windows, since any window can support it.

        Raises:
            ValueError: The rows do not have one risk for each token of their part.
        """
        risks = [
            min(token_risks)
            for part_rows in itertools.batched(rows, self.windows, strict=True)
            for token_risks in zip(*part_rows, strict=True)
        ]
        if len(risks) != len(self.tokens):
            raise ValueError(f"the model must return {len(self.tokens)} risks, got {len(risks)}")
        return risks


def output_text(output: Any) -> str:
    """Return a text unchanged, and a record as one line for each sentence or value."""
    if isinstance(output, str):
        return output
    return "\n".join(sentence.text for sentence in sentences(output))


def build_question(request: VerifyInput, tokenizer: Tokenizer, prompter: Prompter) -> SpanQuestion:
    """Return the inputs that cover the whole output and all its sources.

    Raises:
        UnreadableOutput: The output has no tokens, or needs too many inputs.
    """
    text = output_text(request.output)
    goals = dict.fromkeys(filter(None, [request.task.goal, request.step.goal]))
    before, passages, after = _fill_template("\n".join(goals), list(_passages(request)))
    size = sum(map(len, (before, passages, text)))
    if size > _MAX_CHARS:
        raise UnreadableOutput(
            f"the sources and the output must have at most {_MAX_CHARS:,} characters, got "
            f"{size:,}. Split the step."
        )
    if not (tokens := tokenizer.encode_bare(text)):
        raise UnreadableOutput("the output has no words or values to compare with the sources")

    first, *middle, last = tokenizer.encode(prompter.separator)
    room = prompter.max_tokens - len(middle) - 2
    prompt = tokenizer.encode_bare(before + passages + after)
    if len(prompt) + len(tokens) <= room:
        prompts, parts = [prompt], [tokens]
    else:
        head = tokenizer.encode_bare(before)
        tail = tokenizer.encode_bare(after)
        if len(head) + len(tail) <= room // 4:
            prompt = tokenizer.encode_bare(passages)
        else:  # A long goal is divided like a source, instead of being repeated in each window.
            head = tail = []
        windows, parts = _divide(prompt, tokens, room - len(head) - len(tail))
        prompts = [head + window + tail for window in windows]
    if (count := len(prompts) * len(parts)) > prompter.max_windows:
        raise UnreadableOutput(
            f"the sources and the output must fit into {prompter.max_windows} windows of "
            f"{prompter.max_tokens:,} tokens, got {count:,}. Split the step, or use a model with "
            "a longer context."
        )
    inputs = [[first, *window, *middle, *part, last] for part in parts for window in prompts]
    return SpanQuestion(text, tokens, parts, inputs)


def _divide(
    sources: list[int], output: list[int], room: int
) -> tuple[list[list[int]], list[list[int]]]:
    """Return overlapping windows of the sources and parts of the output. Any pair fits `room`."""
    part_size = min(len(output), max(room // 2, room - len(sources)))
    window_size = room - part_size
    overlap = window_size // 8
    starts = range(0, max(1, len(sources) - overlap), window_size - overlap)
    return (
        [sources[start : start + window_size] for start in starts],
        [output[start : start + part_size] for start in range(0, len(output), part_size)],
    )


def _fill_template(goal: str, passages: list[str]) -> tuple[str, str, str]:
    """Return the text before the passages, the numbered passages, and the text after them."""
    if not passages:
        goal, passages = "", [goal]
    numbered = "\n".join(f"passage {number}: {text}" for number, text in enumerate(passages, 1))
    if not goal:
        return "Summarize the following text:\n", numbered, "\noutput:"
    before = (
        f"Briefly answer the following question:\n{goal}\nBear in mind that your response should "
        f"be strictly based on the following {len(passages)} passages:\n"
    )
    after = (
        "\nIn case the passages do not contain the necessary information to answer the question, "
        'please reply with: "Unable to answer based on given passages."\noutput:'
    )
    return before, numbered, after


def _passages(request: VerifyInput) -> Iterator[str]:
    """Yield the sources of `given_to` other than the goals, with the names of their values."""
    inputs = remove_generated(request.task)
    yield from _input_passages(inputs)
    yield from map(without_hints, _input_passages(request.arguments))
    earlier = dict(request.history)
    yield from (f"{name}: {compact(output)}" for name, output in earlier.items())
    for label, value in sources_in(request.calls, list_generated(request.task)):
        text = compact(value)
        if label in ("system", "user"):
            for shown in _long_texts([inputs, earlier]):
                text = text.replace(shown, "")
        if text.strip():
            yield f"{label}: {text}"


def _long_texts(sources: Any) -> list[str]:
    texts = (text for text in texts_in(sources) if len(text) >= _MIN_REPEATED_CHARS)
    return sorted(texts, key=lambda text: (-len(text), text))


def _input_passages(inputs: Any) -> list[str]:
    """Return one passage for each input. A sole text or list of texts needs no name."""
    if is_empty(inputs):
        return []
    if not isinstance(inputs, Mapping):
        return [compact(inputs)]
    if len(inputs) == 1:
        [value] = inputs.values()
        texts = value if isinstance(value, list | tuple) else [value]
        if all(isinstance(text, str) for text in texts):
            return list(texts)
    return [f"{name}: {compact(value)}" for name, value in inputs.items()]


def span_verdict(
    output: Any,
    question: SpanQuestion,
    risks: Sequence[float],
    tokenizer: Tokenizer,
    pass_threshold: float,
) -> VerificationResult:
    """Return the verdict for the highest risk, with a hint that quotes the riskiest spans."""
    score = max(risks)
    is_passed = 1 - score >= pass_threshold
    # A pass has a hint too, because a calibrated threshold may reject the output.
    lowest_quoted = score if is_passed else 1 - pass_threshold
    ranges = _risky_ranges(risks, lowest_quoted)[:_MAX_QUOTED_SPANS]
    spans = [_locate(question, tokenizer, start, end) for start, end in ranges]
    quotes = list(dict.fromkeys(_quote(output, question.text, *span) for span in spans))
    reasoning = f"score {score:.2f}; the least supported span is {quotes[0]}"
    if question.windows > 1:
        reasoning += f"; the sources were read in {question.windows} windows"
    details: dict[str, Any] = {
        "reasoning": reasoning,
        "hint": f"{DOUBTFUL} {', '.join(quotes)}",
        "evidence": tuple(evidence_line("least supported", quote) for quote in quotes),
    }
    if is_passed:
        return VerificationResult.ok(confidence=1 - score, **details)
    return VerificationResult.fail(ErrorType.HALLUCINATION, confidence=score, **details)


def _risky_ranges(risks: Sequence[float], lowest_peak: float) -> list[tuple[int, int]]:
    """Return the runs of tokens with at least half the highest risk, from the riskiest run."""
    edge = max(risks) / 2
    runs = []
    start = 0
    for is_risky, group in itertools.groupby(risks, key=lambda risk: risk >= edge):
        run = list(group)
        if is_risky and max(run) >= min(lowest_peak, 2 * edge):
            runs.append((-max(run), start, start + len(run)))
        start += len(run)
    return [(start, end) for _, start, end in sorted(runs)]


def _locate(question: SpanQuestion, tokenizer: Tokenizer, start: int, end: int) -> tuple[int, int]:
    """Return the offsets in the output's text of the whole words that hold a range of tokens.

    Release 1.0 of `tokenizers` returns no offsets. Decoding can change case and spacing, but keeps
    the number of letters and digits.
    """
    text = question.text
    skipped = _count_letters(tokenizer.decode(question.tokens[:start]))
    covered = skipped + _count_letters(tokenizer.decode(question.tokens[start:end]))
    last = _find_letter(text, max(0, covered - 1))
    first = min(_find_letter(text, skipped), last)  # Punctuation selects the word before it.
    word_start = _WORD_PART.match(text[max(0, first - _MAX_WORD_CHARS) : first][::-1])
    word_end = _WORD_PART.match(text, last + 1)
    assert word_start is not None and word_end is not None  # noqa: PT018 - both can be empty
    return first - word_start.end(), word_end.end()


def _count_letters(text: str) -> int:
    return sum(map(len, _LETTERS.findall(text)))


def _find_letter(text: str, number: int) -> int:
    """Return the offset of a letter or digit by its number from 0, or else that of the last one."""
    offset = 0
    for match in _LETTERS.finditer(text):
        if number < len(match[0]):
            return match.start() + number
        number -= len(match[0])
        offset = match.end() - 1
    return offset


def _quote(output: Any, text: str, start: int, end: int) -> str:
    """Quote a span, unless it is a credential or touches a field such as ``password``."""
    span = text[start:end]
    values = [] if isinstance(parse_if_json(output), str) else sentences(output)
    lines = span.splitlines()
    paths = [value.path for value in values if any(line in value.text for line in lines)]
    quotes = [
        quote_value(span, path=path, text=text, start=start, max_chars=_MAX_QUOTED_CHARS)
        for path in paths or [""]
    ]
    return min(quotes, key=lambda quote: quote.startswith('"'))
