"""L1: fixed rules about the form of an output, and the signs of a missing result: error messages,
error pages, refusals, leftovers of templates. The rules run for every step, so all passes share one
verdict.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, NamedTuple

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.verifier._content import leaves, pieces, render, structured, texts_in
from agentraft_ray.verifier._quoting import escaped, evidence_line, quoted
from agentraft_ray.verifier.base import Verifier, VerifyInput, nonblocking, settable

__all__ = ["RulesVerifier"]

_TRACEBACK = "Traceback (most recent call last)"
_TRACEBACK_LINE = re.compile(
    rf"(?:^|\n)[ \t>|]*(?:\w{{1,20}}: ?)?{re.escape(_TRACEBACK)}"
    # Line ends are escaped in the text of JSON.
    rf"|{re.escape(_TRACEBACK)}:(?:[ \t\r]*\n|(?:\\+[rn])+)\s*File "
)

# How programs begin when they report their own failure. Anchored: prose that mentions an error does
# not start like this.
_REPORTED = re.compile(
    r"\s*(?:"
    r"(?i:(?:error|failure) (?:executing|calling|running|invoking|processing|parsing|while|during|from) [^\n:]{1,80}:\s)"
    r"|ERROR:? +\d{3,5} \(\w{5}\)|(?:ORA|SQLSTATE)[-\[]\w{5}|npm ERR!|curl: \(\d+\)|make: \*\*\*"
    r"|[\w./-]{1,60}+: (?:[^\n:]{1,60}: ){0,3}(?i:command not found|no such file or directory|permission denied)\s*(?:\n|\Z)"
    r"|[\w./-]{1,60}+: (?:\d+|line \d+): [^\n:]{1,60}: not found|[a-z][\w./-]{0,60}+: cannot (?:access|open|stat|find) ['\"/]"
    r"|(?i:tool '[^'\n]{1,60}' failed|unknown tool: |MCP error -?\d+|failed to (?:fetch|call|load|reach|connect to) \S+: "
    r"|permission denied \()"
    r"|[\w./-]{1,60}+: (?:can't open file|Error response from daemon)|Exception in thread \S|thread '[^'\n]{0,80}' panicked at"
    r"|Segmentation fault\b|\[object Object\]\s*\Z"
    r"|'[^'\n]{1,60}' is not recognized as |E: [A-Z]|[\w./-]{1,20}+: command not found: |<\?xml [^>]*>\s*<Error>"
    r"|(?:\w++\.){1,4}(?:errors?|exceptions?)\.[A-Z]\w+: |node:internal/\S+:\d+\s|upstream connect error"
    r"|[45]\d\d (?:Client|Server) Error: |(?:Client|Server) error '[45]\d\d |Error code: [45]\d\d - \{"
    r"|(?i:<!doctype html|<html)[^\0]{0,400}?(?i:<title>\s*(?:[45]\d\d\b|error\b|access denied|attention required|just a moment))"
    r")"
)
# The same of exceptions, which may also be the title of a report.
_EXCEPTION = r"(?:[A-Za-z_]\w{0,60}+\.){0,8}[A-Z]\w{0,60}(?:Error|Exception)"
_MACHINERY = (
    r"(?:tool|function|command|request|execution|api|http|call|query|sql|database|search|connection|network|operation|action|process"
    r"|script|fetch|invocation|server|llm|model|agent|mcp|authentication|parsing|validation|runtime)"
)
_RAISED = re.compile(
    rf"\s*(?:{_EXCEPTION}(?::\s|[ \t\r]*\n\s*at )"
    r"|(?P<word>(?i:error|exception|fehler|erreur|errore)\**\s*:\**\s)"
    r"|(?i:(?:fatal(?: error)?|(?:unhandled|uncaught) exception|internal error|panic|uncaught \(in promise\))\s*:\s|\[(?:error|fatal)\] )"
    rf"|(?i:(?:the )?{_MACHINERY}(?: (?:{_MACHINERY}|['\"`][^'\"`\n]{{1,60}}['\"`]|\w+_\w+)){{0,3}} (?:has |was )?"
    r"(?:failed|error|failure|timed out|timeout|crashed|aborted|exited(?= with (?:\w+ ){1,3}[1-9])"
    r"|(?:raised|returned) an (?:error|exception))"
    r"(?: ?[:(]|[.!]?\s*\Z|\. please (?:try|retry)| (?:with|after|due to) [^\n]{0,40}?(?:\d|error|exception|timeout)))"
    r"|(?i:(?:failed|unable) to (?:execute|run|parse|connect|retrieve|fetch|read|open|load|invoke|generate|process)\b"
    r"[^\n:.]{0,60}(?::\s|\.?\Z)"
    r"|could not (?:connect|resolve host|parse)\b|max(?:imum)? (?:retries|turns|iterations|recursion depth)[^\n]{0,8} (?:exceeded|reached)"
    r"|agent stopped due to|this model's maximum context length|\S+ is not a valid tool|time(?:d )?out after \d))"
)
# "Error:" and "Exception:" also open ordinary sentences. A program's message has one of these
# words, or is not a whole sentence.
_FAILURE_WORDS = re.compile(
    r"fail|can(?:no|')t|could(?: no|n')t|unable|invalid|no such|denied"
    r"|not (?:found|be|a|set|defined|support|exist|allow|author|avail|provid)"
    r"|refused|time(?:d )?out|unexpected|unknown|missing|exceed|unavailable|required|expired|went wrong|occurred|try again|limit|too many"
    r"|unauthori|forbidden|overload|connect|\bapi\b|server|\btool|nicht|ungültig|fehl|impossible|échec|échou",
    re.IGNORECASE,
)
_EXPLANATION = re.compile(
    r"[^\n]{0,120}?\b(?:means|indicates|tells you|is (?:raised|thrown|caused by|shown when)|(?:occurs|happens|appears) (?:when|if|because)"
    r"|bedeutet|signifie|significa)\b"
)
# A reviewer's finding.
_CORRECTION = re.compile(r"\bshould (?:be|read|say)\b|\binstead of\b|, not |\bmisspel|\btypo\b")
_DECORATION = re.compile(
    r"\s*(?:```\w{0,10}\n|[*#>`]+ ?|[\u274c\u26a0\u26d4\U0001f6a8]\ufe0f? ?){1,3}"
)
_BLOCK_END = re.compile(r"\n[ \t]*```|\n[ \t>]*\n(?=[^\s>])")
_MIN_SENTENCE_WORDS = 4
# A failure if it is all that there is. Within data it may be what was asked for: the kind of an
# exception, the status of a page.
_LABEL = re.compile(
    rf"\s*(?:{_EXCEPTION}"
    r"|(?i:(?:HTTP(?:/\d(?:\.\d)?| Error)? )?[45]\d\d:? (?:bad request|unauthorized|forbidden|not found|too many requests"
    r"|internal server error|bad gateway|service unavailable|gateway time-?out)[.!]?"
    r"|internal server error[.!]?|HTTP [45]\d\d|(?:connection|access|permission|request) (?:refused|denied|forbidden|timed out"
    r"|reset(?: by peer)?)[.!]?"
    r"|killed|too many requests[.!]?|(?:sure|of course|certainly)[,!.]? (?:i'd be )?happy to (?:help|assist)[^.!\n]{0,40}[.!])"
    r")\s*"
)

# What services and models say instead of a result, in one short paragraph. Written in lower case;
# see `_excuse`.
_EXCUSE = re.compile(
    r"\s*(?:(?:oops|sorry|unfortunately|we'?re sorry)[^\w\n]{1,4})?(?:"
    r"an? (?:\w+ ){0,2}error (?:has )?occurred(?=[.!,:]|\s*\Z| (?:while|during|processing|on our))|something went wrong"
    r"|the server (?:encountered|returned|had) an? (?:internal )?error"
    r"|the (?:server|service|model) is (?:currently |temporarily )?(?:unavailable|overloaded)"
    r"|(?:the |your )?request (?:has )?(?:timed out|failed)"
    r"|(?:rate|usage) limit (?:was |has been )?(?:reached|exceeded)|you exceeded your current quota"
    r"|(?:user|you)(?: is| are)? not authorized|access denied[.!]?\n|please enable javascript|authentication credentials were not"
    r"|lorem ipsum dolor"
    r"|es ist ein (?:\w+ )?fehler aufgetreten|une erreur (?:\w+ )?(?:est survenue|s'est produite)"
    r"|(?:ha ocurrido|se ha producido|ocurrió) un error|si è verificato un errore|ocorreu um erro|произошла ошибка"
    r"|发生了?错误|エラーが発生)"
    r"|\s*(?:(?:(?:i'm|i am|i apologi[sz]e|sorry|unfortunately|my apologies|as an ai)\b[^.\n]{0,40}?[ ,])?"
    r"i(?:'m| am)? (?:can't|cannot|can not|unable to|not able to|won't|must decline to) (?:\w+ )?"
    r"(?:(?:help|assist|comply|fulfil)\b|\w+ (?:\w+ ){0,2}"
    r"(?:that|this|these|request|files?|documents?|attachments?|content|images?|links?|page|website|information)\b)"
    r"|(?:(?:i'm|sorry|unfortunately|as an ai)\b[^.\n]{0,40}?[ ,])?i (?:don't|do not|can't|cannot) (?:see|find|have) (?:access to )?"
    r"(?:any|the|an?|your) (?:\w+ )?(?:attach(?:ment|ed)|document|file|image|link)"
    r"|[^.\n]{2,42} (?<=\bas )an ai\b"  # with the blank first, only the ends of words are tried
    r"|(?:sorry[,.] )?i (?:didn't|did not|don't) understand (?:the|your) (?:question|request|input)"
    r"|(?:could you |can you )?(?:please )?(?:provide|share|paste|upload)(?: me)?(?: with)? the (?:text|article|transcript|content)\b"
    r"|bitte (?:geben|senden|schicken) sie mir den text"
    r"|leider kann ich (?:ihnen |dir )?(?:dabei |damit )?nicht (?:helfen|weiterhelfen)|(?:es )?tut mir leid[^.\n]{0,20} (?:ich kann"
    r"|dabei kann ich)|(?:je suis )?désolée?[^.\n]{0,20} je ne peux pas"
    r"|lo siento[^.\n]{0,10} no puedo|mi dispiace[^.\n]{0,10} non posso|(?:抱歉|对不起)[，,]?(?:但)?我(?:无法|不能))"
)
_EXCUSE_IN_ANY_CASE = re.compile(_EXCUSE.pattern, re.IGNORECASE)
_ANY_HEAD = re.compile(
    r"\s*+(?:\{|"
    + "|".join(one.pattern.removeprefix(r"\s*") for one in (_REPORTED, _RAISED, _LABEL))
    + ")"
)

# Leftovers of the format of a model's turns, and of unfilled templates.
_TURN = re.compile(
    r"<\|\w{1,30}\|>|</?(?:tool_calls?|function_calls?|tool_response|start_of_turn|end_of_turn)>|<function=|\[/?(?:INST|TOOL_CALLS)\]"
    # Thoughts without an answer.
    r"|\AThought: [^\0]{0,2000}?\nAction: |\A\s*<think>(?![\s\S]*</think>\s*\S)"
)
_BLANK = re.compile(
    r"\{\{ ?\w[\w.]{0,60} ?\}\}|\{\w{1,60}\}(?=[,!]\s)|\$\{\w{1,60}\}|<[A-Z]{2,20}(?:_[A-Z]{1,20}){0,4}>"
    r"|\[(?i:(?:your|insert|ihr|votre|su|tu) [^\]\n]{1,40}|name|date|datum|nom|nombre|fecha)\](?!\()"
    r"|\[object Object\]|\bX{4,}\b|(?i:\b(?:dear|hello|hi|hallo|bonjour|hola|ciao) )(?:%s|undefined|None|null|NaN)\b"
    r"|\bNaN (?=[A-Z]{3}\b|[€$%])"
)
_CODE = re.compile(r"```|</\w|=>|\{%|;\s*\n|\bdef \w")
_MARKS = re.compile(
    r"(?m:^(?:assistant|user|model)$)|<\|\w{1,30}\|>|</?s>|```\w{0,10}|\s|[\u200b-\u200f\ufeff]"
)
_NO_VALUES = frozenset(("null", "undefined", "nan", "nil", "(null)", "<null>", "todo", "tbd"))
_NO_VALUE_HEADS = "nNuUtTam"  # the letters that they begin with; most texts begin with another one

# Where such texts are what was asked for: the goal speaks of errors or templates, the key of a
# field names errors.
_ABOUT_ERRORS = re.compile(
    r"error|exception|traceback|\bbugs?\b|crash|fail|\blogs?\b|incident|outage|debug|fehler|absturz|ausnahme|erreur|panne|fallo|guasto"
    r"|ошибк|错误|故障|エラー",
    re.IGNORECASE,
)
_ABOUT_TEMPLATES = re.compile(
    r"templat|placeholder|jinja|prompt|code|token|script|command|config|yaml|function|query|vorlage|muster|platzhalter|modèle|plantilla",
    re.IGNORECASE,
)
_FIELD_OF_ERRORS = re.compile(r"err|exception|reason|cause|message|title|trace|log", re.IGNORECASE)

# The fields that an object has which reports a failure, and nothing else.
_ERROR_FIELDS = frozenset(
    ("error", "errors", "exception", "fault", "errormessage", "errorcode", "errortype")
)
_BESIDE_ERRORS = frozenset(
    "message msg detail details description title type code status statuscode success ok iserror requestid traceid timestamp path "
    "instance data result content reason trace stack param errordescription documentationurl id jsonrpc".split()
)
_EXCUSE_CHARS_MAX = 400
_OBJECT_CHARS_MAX = 10_000
_NO_VALUE_CHARS_MAX = 100


class _Failure(NamedTuple):
    """A sign that an output is not a result, and the quoted text that shows it, if any."""

    what: str
    value: str = ""

    def __str__(self) -> str:
        return evidence_line(self.what, self.value) if self.value else self.what


def failure_in(request: VerifyInput) -> _Failure | None:
    """What shows that the output is no result; None where nothing does, and where the goal asks for
    just that.
    """
    output = request.output
    if isinstance(output, str):
        return _failed_head(output, request) or _remnant(output, request)
    if _is_error_object(output):
        return None if _ABOUT_ERRORS.search(_goals(request)) else _Failure("an error object")
    failures = {
        text: found
        for text in texts_in(output)
        if (found := _failed_head(text, request, is_all=False)) and not _LABEL.fullmatch(text)
    }
    for place, leaf in leaves(output) if failures else ():
        found = failures.get(str.__str__(leaf)) if isinstance(leaf, str) else None
        if found and not _FIELD_OF_ERRORS.search(place.rpartition(".")[2]):
            return _Failure(f"{found.what} at {escaped(place)}", found.value)
    return None


def _goals(request: VerifyInput) -> str:
    return f"{request.task.goal} {request.step.goal}"


def _failed_head(text: str, request: VerifyInput, *, is_all: bool = True) -> _Failure | None:
    """How a text begins that reports a failure instead of a result, or that it has a traceback;
    None for all other texts.
    """
    if _TRACEBACK in text and _TRACEBACK_LINE.search(text) and not _explains_traceback(text):
        return _Failure("a Python traceback", quoted(_TRACEBACK))
    if is_all and len(text) <= _NO_VALUE_CHARS_MAX and text.rstrip().endswith((":", "：")):
        return _Failure("an announcement without what it announces", quoted(text.strip()))
    head = None
    if (
        not text[:1].isalnum()
        and (marks := _DECORATION.match(text))
        and not _ABOUT_ERRORS.search(_goals(request))
    ):
        fenced, _, rest = text[marks.end() :].partition("```")
        # An error in a fence with prose below it is an explanation.
        text = text if rest.strip() else fenced
    if (
        _ANY_HEAD.match(text)
        and (head := _REPORTED.match(text)) is None
        and not _ABOUT_ERRORS.search(_goals(request))
    ):
        head = _raised(text) or _LABEL.fullmatch(text)
        if (
            is_all
            and text.startswith("{")
            and len(text) <= _OBJECT_CHARS_MAX
            and _is_error_object(structured(text))
        ):
            return _Failure("an error object")
    if head is None and is_all and len(text) <= _EXCUSE_CHARS_MAX:
        head = _excuse(text)
    return (
        _Failure("an error message or an excuse", quoted(text[: head.end()].strip()))
        if head
        else None
    )


def _raised(text: str) -> re.Match[str] | None:
    """Match the start of an error message, unless the text explains the error or is an ordinary
    sentence.
    """
    head = _RAISED.match(text)
    if head is None or _EXPLANATION.match(text, head.end()):
        return None
    rest = text[head.end() : head.end() + _EXCUSE_CHARS_MAX]
    is_sentence = (
        len(rest.split()) > _MIN_SENTENCE_WORDS and re.search(r"\w[.!](?:\s|\Z)", rest) is not None
    )
    is_prose = head["word"] and is_sentence and not _FAILURE_WORDS.search(rest)
    return (
        None
        if is_prose and (head["word"].lower().startswith("exception") or _CORRECTION.search(rest))
        else head
    )


def _explains_traceback(text: str) -> bool:
    """Return whether the last traceback is quoted in an answer: prose follows it, or a longer
    explanation precedes its code fence.
    """
    before, _, after = text.rpartition(_TRACEBACK)
    end = _BLOCK_END.search(after)
    if end is None or text.lstrip().startswith(_TRACEBACK):
        return False
    rest = after[end.end() :]
    is_fenced = before.count("```") % 2 == 1
    is_introduced = (
        is_fenced
        and re.search(r"\w\. ", before) is not None
        and not _FAILURE_WORDS.search(before.partition("```")[0][:60])
    )
    return is_introduced or (
        len(rest.split()) >= _MIN_SENTENCE_WORDS
        and not _RAISED.match(rest)
        and _excuse(rest.strip()) is None
    )


def _excuse(text: str) -> re.Match[str] | None:
    """Match `_EXCUSE` in any case. Lower-casing is quicker, but equivalent only for ASCII:
    ``"İ".lower()`` is two characters.
    """
    return _EXCUSE.match(text.lower()) if text.isascii() else _EXCUSE_IN_ANY_CASE.match(text)


def _remnant(text: str, request: VerifyInput) -> _Failure | None:
    """A mark of a model's turn, or an unfilled blank; None for texts without, and if templates were
    requested.
    """
    found = (
        _TURN.search(text)
        if "<" in text or "\nAction: " in text or "INST]" in text or "[TOOL" in text
        else None
    )
    if found is None and _may_have_blank(text):
        found = next(
            (
                one
                for _, piece in pieces(text)
                for one in _BLANK.finditer(piece)
                if not piece[max(0, one.start() - 1) : one.start()].strip("#$ \n")
            ),
            None,
        )
        if found and _CODE.search(text):
            return None
    if found is None or _ABOUT_TEMPLATES.search(_goals(request)):
        return None
    return _Failure("text with a remnant of a template", quoted(found.group()))


def _may_have_blank(text: str) -> bool:
    """Whether `_BLANK` is worth a search, which is slow; few texts are."""
    has_bracket = "{" in text or "[" in text or "<" in text
    return (
        has_bracket
        or "XXXX" in text
        or "%s" in text
        or "undefined" in text
        or "None" in text
        or "null" in text
        or "NaN" in text
    )


def _is_error_object(data: Any) -> bool:
    """Whether it is an object by which a service reports its failure, and has no result."""
    if not isinstance(data, Mapping):
        return False
    fields = {}
    for key, value in data.items():
        name = re.sub(r"[\W_]", "", str(key)).casefold()
        if name not in _ERROR_FIELDS and name not in _BESIDE_ERRORS:
            return False
        fields[name] = value
    status = str(fields.get("statuscode", fields.get("status", "")))
    said = (
        fields.get("message", fields.get("detail"))
        if fields.keys() <= {"message", "detail", "code"}
        else None
    )
    return (
        any(fields.get(name) for name in _ERROR_FIELDS)
        or fields.get("success", fields.get("ok")) is False
        or fields.get("iserror") is True
        or "error" in (fields.get("type"), fields.get("status"))
        or (len(fields) > 1 and re.fullmatch(r"[45]\d\d", status) is not None)
        or (isinstance(said, str) and bool(_LABEL.fullmatch(said) or _excuse(said)))
    )


def is_no_value(text: str, request: VerifyInput) -> bool:
    """Whether a text is empty without code fences and marks of models, or only the word for no
    value.
    """
    if len(text) > _NO_VALUE_CHARS_MAX or request.step.may_be_empty:
        return False
    left = _MARKS.sub("", text)
    # Also `""`, `[]` and three dots.
    says_nothing = all(unicodedata.category(char)[0] in "PZC" for char in left)
    return (
        says_nothing
        or left.casefold() in _NO_VALUES
        or (left == "None" and "?" not in f"{request.task.goal}{request.step.goal}")
    )


class RulesVerifier(Verifier):
    """Rejects empty, failed, too short, too long outputs, and those without a required keyword;
    everything else passes.

    Empty (None, blank text, an empty container, unless the step says `may_be_empty`), a failure and
    a missing keyword are INCOMPLETE, too long is SCOPE_CREEP. Failures are error messages, error
    objects and pages of services, refusals, and remnants of templates; text about errors is none
    where the goal asks for it.

    Lengths are in characters of the text, or of the JSON of data; numbers and booleans have none.
    Keywords match without case. Raises InvalidConfig for limits that contradict each other.

    >>> import asyncio; from agentraft_ray import Step, Task
    >>> request = VerifyInput(Task("greet"), Step("a", print), "ValueError: no name")
    >>> asyncio.run(RulesVerifier().verify(request)).error_type.value
    'INCOMPLETE'
    """

    def __init__(
        self,
        *,
        min_length: int = 1,
        max_length: int | None = None,
        required_keywords: Iterable[str] | None = None,
        forbid_error_signatures: bool = True,
    ) -> None:
        if min_length < 0 or (max_length is not None and max_length < max(1, min_length)):
            raise InvalidConfig(
                f"rules need 0 <= min_length <= max_length, not min_length={min_length}, max_length={max_length}"
            )
        keywords = (
            (required_keywords,)
            if isinstance(required_keywords, str)
            else tuple(required_keywords or ())
        )
        self._min_length = min_length
        self._max_length = max_length
        self._keywords = tuple((keyword, keyword.casefold()) for keyword in keywords)
        self._forbid_errors = forbid_error_signatures
        self._has_limits = min_length > 1 or max_length is not None or bool(keywords)

    @settable
    def name(self) -> str:
        return "rules-l1"

    @property
    def identity(self) -> str:
        keywords = [keyword for keyword, _ in self._keywords]
        return (
            f"rules-l1(min_length={self._min_length}, max_length={self._max_length}, required_keywords={keywords},"
            f" forbid_error_signatures={self._forbid_errors})"
        )

    @cached_property
    def _pass(self) -> VerificationResult:
        """One verdict for all that pass. It has no reasoning, which every commit would repeat."""
        return VerificationResult.ok(verifier=self.name)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        return self.verify_now(request)

    def verify_now(self, request: VerifyInput) -> VerificationResult:
        output = request.output
        is_text = isinstance(output, str)
        says_something = is_text and output[:1].isalnum() and output[0] not in _NO_VALUE_HEADS
        if not says_something and (
            request.says_nothing or (is_text and is_no_value(output, request))
        ):
            return self._reject(
                "the output is empty",
                "The output is empty. Return the result that the step asks for.",
            )
        found = (
            failure_in(request)
            if self._forbid_errors and (is_text or not isinstance(output, (bool, int, float)))
            else None
        )
        if found is not None:
            return self._reject(
                f"the output is {found}",
                f"The output must be a result, but it is {found}.",
                (str(found),),
            )
        return (self._judge_content(output) if self._has_limits else None) or self._pass

    def uses_model(self, criticality: Criticality) -> bool:
        return False

    def _judge_content(self, output: Any) -> VerificationResult | None:
        if isinstance(output, (bool, int, float)):
            return self._judge_keywords(str(output))
        text = output if isinstance(output, str) else render(output)
        return self._judge_length(text) or self._judge_keywords(text)

    def _judge_length(self, text: str) -> VerificationResult | None:
        if self._min_length > 1 and len(text.strip()) < self._min_length:
            return self._reject(
                f"{len(text.strip())} characters, fewer than {self._min_length}",
                f"The output is too short: it needs at least {self._min_length} characters.",
            )
        if self._max_length is not None and len(text) > self._max_length:
            return VerificationResult.fail(
                ErrorType.SCOPE_CREEP,
                hint=f"The output is too long: at most {self._max_length} characters. Keep to what the step asks for.",
                reasoning=f"{len(text)} characters, more than {self._max_length}",
                verifier=self.name,
                is_fact=True,
            )
        return None

    def _judge_keywords(self, text: str) -> VerificationResult | None:
        if not self._keywords:
            return None
        folded = text.casefold()
        missing = [keyword for keyword, key in self._keywords if key not in folded]
        if not missing:
            return None
        named = ", ".join(missing)
        return self._reject(
            f"without the required {named}",
            f"The output is incomplete: it must speak of {named}.",
            tuple(missing),
        )

    def _reject(
        self, reasoning: str, hint: str, evidence: tuple[str, ...] = ()
    ) -> VerificationResult:
        return VerificationResult.fail(
            ErrorType.INCOMPLETE,
            hint=hint,
            reasoning=reasoning,
            verifier=self.name,
            evidence=evidence,
            is_fact=True,
        )
