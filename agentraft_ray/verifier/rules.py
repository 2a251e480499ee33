"""The L1 verifier: fixed rules about an output's form and about signs of failure.

Signs of failure are error messages, error pages, refusals and unfilled templates. The rules run for
every step, so all passes share one verdict object.
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

from agentraft_ray._util.verdicts import RULES
from agentraft_ray._values.content import leaves, parse_if_json, pieces, render, texts_in
from agentraft_ray._values.quoting import escape_path, evidence_line, quote_value
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import ErrorType, VerificationResult
from agentraft_ray.verifier._base import (
    Verifier,
    VerifyInput,
    empty_rejection,
    nonblocking,
    settable,
)

__all__ = ["RulesVerifier"]

_TRACEBACK = "Traceback (most recent call last)"
_TRACEBACK_LINE = re.compile(
    rf"(?:^|\n)[ \t>|]*(?:\w{{1,20}}: ?)?{re.escape(_TRACEBACK)}"
    # Line breaks are escaped inside JSON text.
    rf"|{re.escape(_TRACEBACK)}:(?:[ \t\r]*\n|(?:\\+[rn])+)\s*File "
)

# Typical openings of a program's failure report. The pattern is anchored, so prose that merely
# mentions an error does not match.
_REPORTED = re.compile(
    r"\s*(?:"
    r"(?i:(?:error|failure) (?:executing|calling|running|invoking|processing|parsing|while|during"
    r"|from) [^\n:]{1,80}:\s)"
    r"|ERROR:? +\d{3,5} \(\w{5}\)|(?:ORA|SQLSTATE)[-\[]\w{5}|npm ERR!|curl: \(\d+\)|make: \*\*\*"
    r"|[\w./-]{1,60}+: (?:[^\n:]{1,60}: ){0,3}(?i:command not found|no such file or directory"
    r"|permission denied)\s*(?:\n|\Z)"
    r"|[\w./-]{1,60}+: (?:\d+|line \d+): [^\n:]{1,60}: not found"
    r"|[a-z][\w./-]{0,60}+: cannot (?:access|open|stat|find) ['\"/]"
    r"|(?i:tool '[^'\n]{1,60}' failed|unknown tool: |MCP error -?\d+|failed to (?:fetch|call|load"
    r"|reach|connect to) \S+: "
    r"|permission denied \()"
    r"|[\w./-]{1,60}+: (?:can't open file|Error response from daemon)|Exception in thread \S"
    r"|thread '[^'\n]{0,80}' panicked at"
    r"|Segmentation fault\b|\[object Object\]\s*\Z"
    r"|'[^'\n]{1,60}' is not recognized as |E: [A-Z]|[\w./-]{1,20}+: command not found: "
    r"|<\?xml [^>]*>\s*<Error>"
    r"|(?:\w++\.){1,4}(?:errors?|exceptions?)\.[A-Z]\w+: |node:internal/\S+:\d+\s"
    r"|upstream connect error"
    r"|[45]\d\d (?:Client|Server) Error: |(?:Client|Server) error '[45]\d\d "
    r"|Error code: [45]\d\d - \{"
    r"|(?i:<!doctype html|<html)[^\0]{0,400}?(?i:<title>\s*(?:[45]\d\d\b|error\b|access denied"
    r"|attention required|just a moment))"
    r")"
)
# Openings of exception messages, which could also be the title of a report.
_EXCEPTION = r"(?:[A-Za-z_]\w{0,60}+\.){0,8}[A-Z]\w{0,60}(?:Error|Exception)"
_MACHINERY = (
    r"(?:tool|function|command|request|execution|api|http|call|query|sql|database|search"
    r"|connection|network|operation|action|process"
    r"|script|fetch|invocation|server|llm|model|agent|mcp|authentication|parsing|validation"
    r"|runtime)"
)
_RAISED = re.compile(
    rf"\s*(?:{_EXCEPTION}(?::\s|[ \t\r]*\n\s*at )"
    r"|(?P<word>(?i:error|exception|fehler|erreur|errore)\**\s*:\**\s)"
    r"|(?i:(?:fatal(?: error)?|(?:unhandled|uncaught) exception|internal error|panic"
    r"|uncaught \(in promise\))\s*:\s|\[(?:error|fatal)\] )"
    rf"|(?i:(?:the )?{_MACHINERY}(?: (?:{_MACHINERY}|['\"`][^'\"`\n]{{1,60}}['\"`]"
    rf"|\w+_\w+)){{0,3}} (?:has |was )?"
    r"(?:failed|error|failure|timed out|timeout|crashed|aborted|exited(?= with (?:\w+ ){1,3}[1-9])"
    r"|(?:raised|returned) an (?:error|exception))"
    r"(?: ?[:(]|[.!]?\s*\Z|\. please (?:try|retry)| (?:with|after|due to) [^\n]{0,40}?(?:\d|error"
    r"|exception|timeout)))"
    r"|(?i:(?:failed|unable) to (?:execute|run|parse|connect|retrieve|fetch|read|open|load|invoke"
    r"|generate|process)\b"
    r"[^\n:.]{0,60}(?::\s|\.?\Z)"
    r"|could not (?:connect|resolve host|parse)\b|max(?:imum)? (?:retries|turns|iterations"
    r"|recursion depth)[^\n]{0,8} (?:exceeded|reached)"
    r"|agent stopped due to|this model's maximum context length|\S+ is not a valid tool"
    r"|time(?:d )?out after \d))"
)
# "Error:" and "Exception:" also open ordinary sentences. A program's message has one of these
# words, or is not a whole sentence.
_FAILURE_WORDS = re.compile(
    r"fail|can(?:no|')t|could(?: no|n')t|unable|invalid|no such|denied"
    r"|not (?:found|be|a|set|defined|support|exist|allow|author|avail|provid)"
    r"|refused|time(?:d )?out|unexpected|unknown|missing|exceed|unavailable|required|expired"
    r"|went wrong|occurred|try again|limit|too many"
    r"|unauthori|forbidden|overload|connect|\bapi\b|server|\btool|nicht|ungültig|fehl|impossible"
    r"|échec|échou",
    re.IGNORECASE,
)
_EXPLANATION = re.compile(
    r"[^\n]{0,120}?\b(?:means|indicates|tells you|is (?:raised|thrown|caused by|shown when)"
    r"|(?:occurs|happens|appears) (?:when|if|because)"
    r"|bedeutet|signifie|significa)\b"
)
# Phrases that mark a reviewer's correction instead of an error message.
_CORRECTION = re.compile(r"\bshould (?:be|read|say)\b|\binstead of\b|, not |\bmisspel|\btypo\b")
_DECORATION = re.compile(
    r"\s*(?:```\w{0,10}\n|[*#>`]+ ?|[\u274c\u26a0\u26d4\U0001f6a8]\ufe0f? ?){1,3}"
)
_BLOCK_END = re.compile(r"\n[ \t]*```|\n[ \t>]*\n(?=[^\s>])")
_MIN_SENTENCE_WORDS = 4
# Error labels, which are a failure only if they are the whole output. Within data they may be the
# requested value, such as an exception type or an HTTP status.
_LABEL = re.compile(
    rf"\s*(?:{_EXCEPTION}"
    r"|(?i:(?:HTTP(?:/\d(?:\.\d)?| Error)? )?[45]\d\d:? (?:bad request|unauthorized|forbidden"
    r"|not found|too many requests"
    r"|internal server error|bad gateway|service unavailable|gateway time-?out)[.!]?"
    r"|internal server error[.!]?|HTTP [45]\d\d|(?:connection|access|permission"
    r"|request) (?:refused|denied|forbidden|timed out"
    r"|reset(?: by peer)?)[.!]?"
    r"|killed|too many requests[.!]?|(?:sure|of course"
    r"|certainly)[,!.]? (?:i'd be )?happy to (?:help|assist)[^.!\n]{0,40}[.!])"
    r")\s*"
)

# Short apologies and refusals that services and models return instead of a result. The pattern is
# in lower case; see `_match_excuse`.
_EXCUSE = re.compile(
    r"\s*(?:(?:oops|sorry|unfortunately|we'?re sorry)[^\w\n]{1,4})?(?P<error>"
    r"an? (?:\w+ ){0,2}error (?:has )?occurred(?=[.!,:]|\s*\Z| (?:while|during|processing|on our))"
    r"|something went wrong"
    r"|the server (?:encountered|returned|had) an? (?:internal )?error"
    r"|the (?:server|service|model) is (?:currently |temporarily )?(?:unavailable|overloaded)"
    r"|(?:the |your )?request (?:has )?(?:timed out|failed)"
    r"|(?:rate|usage) limit (?:was |has been )?(?:reached|exceeded)|you exceeded your current quota"
    r"|(?:user|you)(?: is| are)? not authorized|access denied[.!]?\n|please enable javascript"
    r"|authentication credentials were not"
    r"|lorem ipsum dolor"
    r"|es ist ein (?:\w+ )?fehler aufgetreten|une erreur (?:\w+ )?(?:est survenue|s'est produite)"
    r"|(?:ha ocurrido|se ha producido|ocurrió) un error|si è verificato un errore|ocorreu um erro"
    r"|произошла ошибка"
    r"|发生了?错误|エラーが発生)"
    r"|\s*(?:(?:(?:i'm|i am|i apologi[sz]e|sorry|unfortunately|my apologies"
    r"|as an ai)\b[^.\n]{0,40}?[ ,])?"
    r"i(?:'m| am)? (?:can't|cannot|can not|unable to|not able to|won't|must decline to) (?:\w+ )?"
    r"(?:(?:help|assist|comply|fulfil)\b|\w+ (?:\w+ ){0,2}"
    r"(?:that|this|these|request|files?|documents?|attachments?|content|images?|links?|page"
    r"|website|information)\b)"
    r"|(?:(?:i'm|sorry|unfortunately|as an ai)\b[^.\n]{0,40}?[ ,])?i (?:don't|do not|can't"
    r"|cannot) (?:see|find|have) (?:access to )?"
    r"(?:any|the|an?|your) (?:\w+ )?(?:attach(?:ment|ed)|document|file|image|link)"
    r"|[^.\n]{2,42} (?<=\bas )an ai\b"  # starting with a space limits the search to word boundaries
    r"|(?:sorry[,.] )?i (?:didn't|did not|don't) understand (?:the|your) (?:question|request|input)"
    r"|(?:could you |can you )?(?:please )?(?:provide|share|paste"
    r"|upload)(?: me)?(?: with)? the (?:text|article|transcript|content)\b"
    r"|bitte (?:geben|senden|schicken) sie mir den text"
    r"|leider kann ich (?:ihnen |dir )?(?:dabei |damit )?nicht (?:helfen|weiterhelfen)"
    r"|(?:es )?tut mir leid[^.\n]{0,20} (?:ich kann"
    r"|dabei kann ich)|(?:je suis )?désolée?[^.\n]{0,20} je ne peux pas"
    r"|lo siento[^.\n]{0,10} no puedo|mi dispiace[^.\n]{0,10} non posso|(?:抱歉"
    r"|对不起)[，,]?(?:但)?我(?:无法|不能))"
)
_EXCUSE_IN_ANY_CASE = re.compile(_EXCUSE.pattern, re.IGNORECASE)
# A prompt's reply may report a user's problem in the first person, as in "I can't open the file",
# or describe a person who works "as an AI researcher".
_OWN_PROBLEM = re.compile(
    r"\s*(?:unfortunately,? )?i(?:'m)? (?!.{0,30}\b(?:help|assist|comply|fulfil|provide|sorry"
    r"|apolog|do th|(?:your|this|that) request))"
    r"|(?!.*\b(?:i|my)\b).* as an ai\b",
    re.IGNORECASE,
)
_ANY_HEAD = re.compile(
    r"\s*+(?:\{|"
    + "|".join(regex.pattern.removeprefix(r"\s*") for regex in (_REPORTED, _RAISED, _LABEL))
    + ")"
)

# Leftover chat template tokens, and unfilled template placeholders.
_TURN = re.compile(
    r"<\|\w{1,30}\|>|</?(?:tool_calls?|function_calls?|tool_response|start_of_turn|end_of_turn)>"
    r"|<function=|\[/?(?:INST|TOOL_CALLS)\]"
    # Reasoning without a final answer.
    r"|\AThought: [^\0]{0,2000}?\nAction: |\A\s*<think>(?![\s\S]*</think>\s*\S)"
)
_BLANK = re.compile(
    r"\{\{ ?\w[\w.]{0,60} ?\}\}|\{\w{1,60}\}(?=[,!]\s)|\$\{\w{1,60}\}"
    r"|<[A-Z]{2,20}(?:_[A-Z]{1,20}){0,4}>"
    r"|\[(?i:(?:your|insert|ihr|votre|su|tu) [^\]\n]{1,40}|name|date|datum|nom|nombre"
    r"|fecha)\](?!\()"
    r"|\[object Object\]|\bX{4,}\b|(?i:\b(?:dear|hello|hi|hallo|bonjour|hola|ciao) )(?:%s"
    r"|undefined|None|null|NaN)\b"
    r"|\bNaN (?=[A-Z]{3}\b|[€$%])"
)
_MASK = re.compile(r"\[(?:NAME|DATE|DATUM|NOM|NOMBRE|FECHA)\]|<(?!YOUR|INSERT)[A-Z_]+>|X+")
_CODE = re.compile(r"```|</\w|=>|\{%|;\s*\n|\bdef \w")
_MARKS = re.compile(
    r"(?m:^(?:assistant|user|model)$)|<\|\w{1,30}\|>|</?s>|```\w{0,10}|\s|[\u200b-\u200f\ufeff]"
)
_NO_VALUES = frozenset(("null", "undefined", "nan", "nil", "(null)", "<null>", "todo", "tbd"))
_NO_VALUE_HEADS = "nNuUtTam"  # the first letters of those words, as a quick filter

# Such text may be the requested result if the goal mentions errors or templates, or if a field's
# key refers to errors.
_ABOUT_ERRORS = re.compile(
    r"error|exception|traceback|\bbugs?\b|crash|fail|\blogs?\b|incident|outage|debug|fehler"
    r"|absturz|ausnahme|erreur|panne|fallo|guasto"
    r"|ошибк|错误|故障|エラー",
    re.IGNORECASE,
)
_ABOUT_TEMPLATES = re.compile(
    r"templat|placeholder|jinja|prompt|code|token|script|command|config|yaml|function|query"
    r"|vorlage|muster|platzhalter|modèle|plantilla",
    re.IGNORECASE,
)
_FIELD_OF_ERRORS = re.compile(r"err|exception|reason|cause|message|title|trace|log", re.IGNORECASE)

# The fields of an object that only reports a failure.
_ERROR_FIELDS = frozenset(
    ("error", "errors", "exception", "fault", "errormessage", "errorcode", "errortype")
)
_BESIDE_ERRORS = frozenset(
    "message msg detail details description title type code status statuscode success ok iserror "
    "requestid traceid timestamp path "
    "instance data result content reason trace stack param errordescription documentationurl id "
    "jsonrpc".split()
)
_MAX_EXCUSE_CHARS = 400
_MAX_OBJECT_CHARS = 10_000
_MAX_NO_VALUE_CHARS = 100


class _Failure(NamedTuple):
    """A sign of failure in an output, such as an error message, with an optional quote."""

    what: str
    value: str = ""

    def __str__(self) -> str:
        return evidence_line(self.what, self.value) if self.value else self.what


def detect_failure(request: VerifyInput) -> _Failure | None:
    """Detect an output that is an error message, a refusal or an unfilled template.

    Return None if there is no such sign, or if the goal asks for such text.
    """
    output = request.output
    if isinstance(output, str):
        failed = _refusal(output) if request.step._is_prompt else _failed_head(output, request)
        return failed or _remnant(output, request)
    if _is_error_object(output):
        return None if _ABOUT_ERRORS.search(_goals(request)) else _Failure("an error object")
    failures = {
        text: found
        for text in texts_in(output)
        if (found := _failed_head(text, request, is_all=False)) and not _LABEL.fullmatch(text)
    }
    if not failures:
        return None
    for path, leaf in leaves(output):
        found = failures.get(str.__str__(leaf)) if isinstance(leaf, str) else None
        if found and not _FIELD_OF_ERRORS.search(path.rpartition(".")[2]):
            return _Failure(f"{found.what} at {escape_path(path)}", found.value)
    return None


def _refusal(reply: str) -> _Failure | None:
    """Detect a model's refusal. A prompt calls no tool, so text about an error is a result."""
    reply = reply.replace("\N{RIGHT SINGLE QUOTATION MARK}", "'")
    head = _match_excuse(reply) if len(reply) <= _MAX_EXCUSE_CHARS else None
    if head is None or head["error"] or _OWN_PROBLEM.match(reply):
        return None
    return _Failure("a refusal", quote_value(reply[: head.end()].strip()))


def _goals(request: VerifyInput) -> str:
    return f"{request.task.goal} {request.step.goal}"


def _failed_head(text: str, request: VerifyInput, *, is_all: bool = True) -> _Failure | None:
    """Return a failure if the text starts like an error report or contains a traceback."""
    if _TRACEBACK in text and _TRACEBACK_LINE.search(text) and not _explains_traceback(text):
        return _Failure("a Python traceback", quote_value(_TRACEBACK))
    if is_all and len(text) <= _MAX_NO_VALUE_CHARS and text.rstrip().endswith((":", "：")):
        return _Failure("an introduction with nothing after it", quote_value(text.strip()))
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
        head = _match_error_message(text) or _LABEL.fullmatch(text)
        if (
            is_all
            and text.startswith("{")
            and len(text) <= _MAX_OBJECT_CHARS
            and _is_error_object(parse_if_json(text))
        ):
            return _Failure("an error object")
    if head is None and is_all and len(text) <= _MAX_EXCUSE_CHARS:
        head = _match_excuse(text)
    return (
        _Failure("an error message or a refusal", quote_value(text[: head.end()].strip()))
        if head
        else None
    )


def _match_error_message(text: str) -> re.Match[str] | None:
    """Match the start of an error message, but not an explanation or ordinary prose."""
    head = _RAISED.match(text)
    if head is None or _EXPLANATION.match(text, head.end()):
        return None
    rest = text[head.end() : head.end() + _MAX_EXCUSE_CHARS]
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
    """Return whether the last traceback is only quoted as part of an answer.

    That is the case if prose follows it, or a longer explanation precedes its code fence.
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
        and _match_excuse(rest.strip()) is None
    )


def _match_excuse(text: str) -> re.Match[str] | None:
    """Match an apology or refusal at the start of `text`, ignoring case.

    Lowercasing first is faster, but is equivalent only for ASCII: ``"İ".lower()`` has two
    characters.
    """
    return _EXCUSE.match(text.lower()) if text.isascii() else _EXCUSE_IN_ANY_CASE.match(text)


def _remnant(text: str, request: VerifyInput) -> _Failure | None:
    """Return a failure for a leftover chat token or placeholder, unless it was requested."""
    found = (
        _TURN.search(text)
        if "<" in text or "\nAction: " in text or "INST]" in text or "[TOOL" in text
        else None
    )
    if found is None and _may_have_blank(text):
        found = next(
            (
                match
                for _, piece in pieces(text)
                for match in _BLANK.finditer(piece)
                if not piece[max(0, match.start() - 1) : match.start()].strip("#$ \n")
                and not _is_requested(match[0], request)
            ),
            None,
        )
        if found and _CODE.search(text):
            return None
    if (
        found is None
        or _ABOUT_TEMPLATES.search(_goals(request))
        or _is_requested(found[0], request)
    ):
        return None
    return _Failure("text with a leftover template marker", quote_value(found.group()))


def _is_requested(marker: str, request: VerifyInput) -> bool:
    """Return whether a marker in a prompt's reply masks a value, or was shown to the model."""
    if (prompt := request.step._prompt) is None:
        return False
    sources = chain(
        [prompt.instructions, prompt.template or "", request.task.inputs], request.history
    )
    return bool(_MASK.fullmatch(marker)) or any(marker in render(source) for source in sources)


def _may_have_blank(text: str) -> bool:
    """Return whether `text` may have an unfilled placeholder, as a fast check before `_BLANK`."""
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
    """Return whether `data` is a service's error response without a result."""
    if not isinstance(data, Mapping):
        return False
    fields = {}
    for key, value in data.items():
        name = re.sub(r"[\W_]", "", str(key)).casefold()
        if name not in _ERROR_FIELDS and name not in _BESIDE_ERRORS:
            return False
        fields[name] = value
    status = str(fields.get("statuscode", fields.get("status", "")))
    message = (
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
        or (isinstance(message, str) and bool(_LABEL.fullmatch(message) or _match_excuse(message)))
    )


def is_no_value(text: str, request: VerifyInput) -> bool:
    """Return whether a text is only markup, punctuation or a word such as "null"."""
    if len(text) > _MAX_NO_VALUE_CHARS or request.step.may_be_empty:
        return False
    left = _MARKS.sub("", text)
    # This also covers `""`, `[]` and an ellipsis.
    is_blank = all(unicodedata.category(char)[0] in "PZC" for char in left)
    if is_blank or request.step._is_prompt:
        return is_blank
    return left.casefold() in _NO_VALUES or (
        left == "None" and "?" not in f"{request.task.goal}{request.step.goal}"
    )


class RulesVerifier(Verifier):
    """A verifier that rejects empty outputs, failures and violations of simple limits.

    An output is INCOMPLETE if it is empty (unless the step sets `may_be_empty`), is a failure, is
    too short or lacks a keyword. It is SCOPE_CREEP if it is too long. Lengths count the characters
    of text, or of the JSON of data, and do not apply to numbers and booleans.

    Only lengths and keywords apply to a prompt or a vote that declares an output type other than
    `str`. The text of a prompt may be about an error, but must not be empty, a refusal or an
    unfilled template.

    Args:
        min_length: The minimum length, in characters.
        max_length: The maximum length, in characters, or None for no limit.
        required_keywords: Text that the output must contain, ignoring case.
        forbid_error_signatures: Whether to reject error messages, error objects, error pages,
            refusals and unfilled templates. Text about errors passes if the goal asks for it.

    Raises:
        InvalidConfig: The length limits are negative or contradict each other.

    Examples:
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
                "min_length must be at least 0, and max_length must be positive and at least "
                f"min_length, got min_length={min_length}, max_length={max_length}."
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
        """The verifier's name in verdicts."""
        return RULES

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        keywords = [keyword for keyword, _ in self._keywords]
        return (
            f"rules-l1(min_length={self._min_length}, max_length={self._max_length}, "
            f"required_keywords={keywords},"
            f" forbid_error_signatures={self._forbid_errors})"
        )

    @cached_property
    def _pass(self) -> VerificationResult:
        """The verdict shared by all passes. It omits the reasoning to keep the log small."""
        return VerificationResult.ok(verifier=self.name)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Check the output against the rules."""
        # `verify_now` returns None in a subclass that overrides only this method.
        verdict: VerificationResult | None = self.verify_now(request)
        return RulesVerifier.verify_now(self, request) if verdict is None else verdict

    def verify_now(self, request: VerifyInput) -> VerificationResult:
        """Check the output against the rules, without waiting."""
        rejection = None if request.step._is_typed else self._check_prose(request)
        if rejection is None and self._has_limits:
            rejection = self._check_content(request.output)
        return self._pass if rejection is None else rejection

    def _check_prose(self, request: VerifyInput) -> VerificationResult | None:
        output = request.output
        is_text = isinstance(output, str)
        has_content = is_text and output[:1].isalnum() and output[0] not in _NO_VALUE_HEADS
        if not has_content and (
            request.is_unexpectedly_empty or (is_text and is_no_value(output, request))
        ):
            return empty_rejection(self.name, request.output)
        found = (
            detect_failure(request)
            if self._forbid_errors and (is_text or not isinstance(output, (bool, int, float)))
            else None
        )
        if found is not None:
            return self._reject(
                f"the output is {found}",
                f"The output must be a result, but it is {found}.",
                (str(found),),
            )
        return None

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier uses only fixed rules."""
        return False

    def _check_content(self, output: Any) -> VerificationResult | None:
        if isinstance(output, (bool, int, float)):
            return self._check_keywords(str(output))
        text = output if isinstance(output, str) else render(output, keeps_base64=True)
        return self._check_length(text) or self._check_keywords(text)

    def _check_length(self, text: str) -> VerificationResult | None:
        if self._min_length > 1 and len(text.strip()) < self._min_length:
            return self._reject(
                f"the output has {len(text.strip())} characters, fewer than {self._min_length}",
                f"The output is too short: it needs at least {self._min_length} characters.",
            )
        if self._max_length is not None and len(text) > self._max_length:
            return VerificationResult.fail(
                ErrorType.SCOPE_CREEP,
                hint=(
                    f"The output is too long: it may have at most {self._max_length} characters. "
                    "Include only what the step asks for."
                ),
                reasoning=f"the output has {len(text)} characters, more than {self._max_length}",
                verifier=self.name,
                is_fact=True,
            )
        return None

    def _check_keywords(self, text: str) -> VerificationResult | None:
        if not self._keywords:
            return None
        folded = text.casefold()
        missing = [keyword for keyword, key in self._keywords if key not in folded]
        if not missing:
            return None
        named = ", ".join(missing)
        return self._reject(
            f"the output lacks required keywords: {named}",
            f"The output is incomplete: it must mention {named}.",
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
