"""The client of decision models, which answer typed questions with probabilities.

It sends both formats through OpenAI's SDK. The field ``confidence`` is never read, because every
server defines it differently.
"""

import json
import math
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    merge_options,
    read,
)
from agentraft_ray._providers.callers import allow_incomplete
from agentraft_ray._providers.registry import SYSTEM_ONE
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._providers.sdk_client import SdkClient
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_MAX_OPTIONS = 255
_MIN_LABEL_MASS = 0.9
_ROUNDING = 0.005  # A server may round each probability to 0.01.
_NOT_IMPLEMENTED = 501
_TOO_MANY = re.compile(
    r"at most \d+|too many (?:options|choices|questions|criteria)", re.IGNORECASE
)


@dataclass(frozen=True)
class DecisionQuestion:
    """A choice among values, or with `values` of True and False, a yes/no question.

    Attributes:
        values: The options as plain data.
        meanings: The description of each option, or an empty tuple.
    """

    instructions: str
    values: tuple[Any, ...] = (True, False)
    meanings: tuple[str, ...] = ()

    @property
    def is_yes_no(self) -> bool:
        """Whether the options are True and False."""
        return len(self.values) == 2 and all(type(value) is bool for value in self.values)

    @property
    def options(self) -> dict[str, str | None]:
        """The description of each option, by the distinct text that the model sees for it."""
        labels = [it if isinstance(it, str) and it else json.dumps(it) for it in self.values]
        if len(set(labels)) < len(labels):
            labels = [json.dumps(value, ensure_ascii=False) for value in self.values]
        return dict(zip(labels, self.meanings or [None] * len(labels), strict=True))


def class_question(field: str, values: Collection[Any], task: str) -> DecisionQuestion:
    """Return the question for the class in a field of a step's output, or in the output for "".

    Raises:
        InvalidConfig: There are too many classes.
    """
    subject = (
        f"the field {json.dumps(field, ensure_ascii=False)} of the answer"
        if field
        else "the answer"
    )
    if len(values) > _MAX_OPTIONS:
        raise InvalidConfig(
            f"A decision model must have at most {_MAX_OPTIONS} options, got {len(values):,} for "
            f"{subject}. Choose a group of classes in an earlier step, or train a classifier."
        )
    is_yes_no = DecisionQuestion("", tuple(values)).is_yes_no
    question = f"Is {subject} true (yes)?" if is_yes_no else f"Which option is {subject}?"
    return DecisionQuestion("\n\n".join(filter(None, [task, question])), tuple(values))


class ModelDecision(NamedTuple):
    """The response of a decision model.

    Attributes:
        answers: For each question by name, the probability of each of its values in order, or the
            reason why the model has not answered it.
        completion: The response's usage and model.
    """

    answers: dict[str, list[float] | str]
    completion: Completion


async def open_client(config: ProviderConfig) -> DecisionClient:
    """Create a client for the server and key in `config`."""
    import openai  # noqa: PLC0415 - optional dependency

    return DecisionClient(openai, openai.AsyncOpenAI, config)


class DecisionClient(SdkClient):
    """A wrapper around one `AsyncOpenAI` client."""

    async def decide(
        self,
        config: ProviderConfig,
        state: str,
        questions: Mapping[str, DecisionQuestion],
        timeout_s: float,
    ) -> ModelDecision | VerifierFault:
        """Send one request with questions about the text `state`. The SDK's errors propagate."""
        # A model never sees a question's name, and servers restrict its characters.
        named = {f"q{number}": question for number, question in enumerate(questions.values())}
        if config.provider == SYSTEM_ONE:
            has_version = self._sdk.base_url.path.rstrip("/").endswith("/v1")
            path = "/systemone" if has_version else "/v1/systemone"
            body = _system_one_request(state, named)
        else:
            path = "/decisions"
            body = _openai_request(state, named)
        body = merge_options({"model": config.model, **body}, config.options)
        with allow_incomplete():
            content = await self._post_bytes(path, body, config, timeout_s)

        def parse_decision(content: bytes) -> ModelDecision:
            response = json.loads(content)
            answers = dict(zip(questions, _answers(response, named), strict=True))
            return ModelDecision(answers, completion_of("decisions", response))

        return read(parse_decision, content, config.endpoint)


def _system_one_request(state: str, questions: Mapping[str, DecisionQuestion]) -> dict[str, Any]:
    asked: dict[str, dict[str, Any]] = {}
    for name, question in questions.items():
        asked[name] = {"type": "noul", "instructions": question.instructions}
        if not question.is_yes_no:
            asked[name] |= {"type": "choice", "criteria": question.options}
    return {"state": state, "questions": asked}


def _openai_request(state: str, questions: Mapping[str, DecisionQuestion]) -> dict[str, Any]:
    asked = []
    for name, question in questions.items():
        fields: dict[str, Any] = {"type": "predicate"}
        if not question.is_yes_no:
            choices = [
                {"value": label, "description": meaning} if meaning else {"value": label}
                for label, meaning in question.options.items()
            ]
            fields = {"type": "choice", "choices": choices}
        asked.append({"name": name, "instructions": question.instructions, **fields})
    return {"input": state, "questions": asked}


def _answers(body: Json, questions: Mapping[str, DecisionQuestion]) -> Iterator[list[float] | str]:
    """Read a response in either format. An unexpected shape raises a built-in exception."""
    given = body["answers"]
    if isinstance(given, list):
        pairs = zip(questions, given, strict=True)
        given = {answer.get("name") or name: answer for name, answer in pairs}
    for name, question in questions.items():
        mass = (body.get("diagnostics") or {}).get(name, {}).get("label_mass", 1.0)
        if given[name].get("type") == "refusal":
            yield "it has refused the question"
        elif not mass >= _MIN_LABEL_MASS:
            yield f"the options have only {100 * mass:.0f} % of its probability"
        else:
            yield _probabilities(given[name], question)


def _probabilities(answer: Json, question: DecisionQuestion) -> list[float]:
    if question.is_yes_no:
        yes = answer["noul"] if "noul" in answer else answer["probability"]
        shares = [yes if value else 1 - yes for value in question.values]
    else:
        given = answer["probabilities"]
        if isinstance(given, list):
            given = {pair["value"]: pair["probability"] for pair in given}
        if not given or not given.keys() <= question.options.keys():
            raise ValueError("its options differ from those of the question")
        shares = [given.get(label, 0.0) for label in question.options]
    most = 1 + _ROUNDING * (len(shares) + 1)
    if not all(0 <= share <= 1 for share in shares) or math.fsum(shares) > most:
        raise ValueError("its probabilities are not from 0 to 1, or add up to more than 1")
    return list(map(float, shares))


def add_advice(fault: VerifierFault) -> VerifierFault:
    """Return a fault with advice, if every request of its kind would fail in the same way."""
    if fault.status == _NOT_IMPLEMENTED:
        advice = (
            "The server cannot make decisions with this model. Serve a model that it lists as a "
            "decision model, or name this one as an ordinary model, with 'openai:'."
        )
    elif fault.kind is FaultKind.BAD_REQUEST and _TOO_MANY.search(fault.message):
        advice = (
            "The question has more options, or the request more questions, than this server "
            "accepts. Use fewer classes in each step, another server, or a trained classifier."
        )
    else:
        return fault
    message = f"{advice} ({fault.message})"
    return VerifierFault(FaultKind.UNKNOWN_MODEL, message, fault.source, status=fault.status)


def warn_about_alias(config: ProviderConfig) -> None:
    """Warn about a model's name that moves to each new release."""
    if config.model.endswith("-latest"):
        warn_once(
            "The decision model %r can change without notice, and its probabilities with it. Name "
            "a release, so that a change makes a batch's rows stale.",
            config.model,
        )
