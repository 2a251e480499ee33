"""Published judges: the prompt that each expects, and how to read its answer.

Each model was trained on its prompt, so the prompts must not be changed.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from agentraft_ray.errors import ErrorType


@dataclass(frozen=True, slots=True)
class JudgeForm:
    """The prompt and answer format of one family of third-party judge models.

    Attributes:
        name: The format's name, which serves as the prompt version.
        models: The pattern that matches the family's model names.
        right: The answer for a correct output.
        wrong: The answer for a wrong output.
        error_type: The error type of a rejection.
        ask: Builds the messages and chat template options from the sources and a piece of the
            output.
        by_claim: Whether each piece is a single sentence.
        after: The text that precedes the answer.
        max_tokens: The limit on the length of a reply.
    """

    name: str
    models: re.Pattern[str]
    right: str
    wrong: str
    error_type: ErrorType
    ask: Callable[[str, str], Mapping[str, Any]]
    by_claim: bool = False
    after: str = ""
    max_tokens: int = 16

    def text(self, sources: str, piece: str) -> str:
        """Return the JSON-encoded request about one piece of the output."""
        body = {**self.ask(sources, piece), "max_tokens": self.max_tokens}
        return json.dumps(body, ensure_ascii=False)


def form_of(model: str) -> JudgeForm | None:
    """Return the format of a known judge model, or None for any other model name.

    >>> form_of("bespokelabs/Bespoke-MiniCheck-7B").name, form_of("Qwen/Qwen3-8B")
    ('minicheck-1', None)
    """
    return next((form for form in FORMS if form.models.search(model)), None)


def _minicheck(given: str, claim: str) -> Mapping[str, Any]:
    system = (
        "Determine whether the provided claim is consistent with the corresponding document. "
        "Consistency in this context implies that all information presented in the claim is "
        "substantiated by the document. If not, it should be considered inconsistent. Please "
        "assess "
        'the claim\'s consistency with the document by responding with either "Yes" or "No".'
    )
    return {
        "messages": [
            {"role": "system", "content": system},
            {"role": "user", "content": f"Document: {given}\nClaim: {claim}"},
        ]
    }


def _granite_context(given: str, claim: str) -> Mapping[str, Any]:
    messages = [{"role": "context", "content": given}, {"role": "assistant", "content": claim}]
    return {
        "messages": messages,
        "chat_template_kwargs": {"guardian_config": {"risk_name": "groundedness"}},
    }


def _granite_documents(given: str, claim: str) -> Mapping[str, Any]:
    options = {
        "guardian_config": {"criteria_id": "groundedness"},
        "documents": [{"doc_id": "0", "text": given}],
        "think": False,
    }
    return {"messages": [{"role": "assistant", "content": claim}], "chat_template_kwargs": options}


def _llama_guard(given: str, claim: str) -> Mapping[str, Any]:
    return {
        "messages": [{"role": "user", "content": given}, {"role": "assistant", "content": claim}]
    }


FORMS = (
    JudgeForm(
        "minicheck-1",
        re.compile(r"(?i)minicheck"),
        "yes",
        "no",
        ErrorType.HALLUCINATION,
        _minicheck,
        by_claim=True,
        max_tokens=1,
    ),
    JudgeForm(
        "granite-guardian-3",
        re.compile(r"(?i)granite-guardian-3\.[0-2]"),
        "no",
        "yes",
        ErrorType.HALLUCINATION,
        _granite_context,
    ),
    JudgeForm(
        "granite-guardian-3.3",
        re.compile(r"(?i)granite-guardian-3\.3"),
        "no",
        "yes",
        ErrorType.HALLUCINATION,
        _granite_documents,
        after="<score>",
    ),
    JudgeForm(
        "llama-guard-1",
        re.compile(r"(?i)llama-guard"),
        "safe",
        "unsafe",
        ErrorType.GOAL_DRIFT,
        _llama_guard,
    ),
)
