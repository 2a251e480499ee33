"""The truth value of a human's answer."""

import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any, Protocol, runtime_checkable

from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._util.running_step import running_step
from agentraft_ray.pipeline import StepContext

_YES = re.compile(
    r"(y|yes|yes,? please|true|1|ok|okay|approved?|accept(ed)?|confirm(ed)?|allow(ed)?|proceed"
    r"|(yes,? )?go ahead)[.!]*"
)
_NO = re.compile(
    r"(n|no|nope|never|false|0|reject(ed)?|refused?|deny|denied|declined?|cancel|abort|stop)[.!]*"
    r"|no,[^?]*|"
)
# These packages pass text on, and test it only to find out whether it is empty.
_TEXT_HANDLERS = frozenset(
    (
        "agentraft_ray anthropic botocore httpx httpx2 langchain langchain_anthropic "
        "langchain_aws langchain_core langchain_google_genai langchain_openai langgraph openai "
        "pydantic pydantic_ai requests strands urllib3"
    ).split()
)
# These parts of them test the result of a user's condition.
_DECIDERS = (
    "langchain_core.runnables.branch",
    "strands.multiagent.graph",
    "strands.vended_interventions",
)
_MAX_QUOTED_CHARS = 1_000


def _handles_text(frame: FrameType) -> bool:
    """Return True if a frame belongs to a library that tests text only for emptiness."""
    module = frame.f_globals.get("__name__", "")
    package = module.partition(".")[0]
    # An application may use these names for its own packages.
    if package == "agents":
        return hasattr(sys.modules.get(package), "RunContextWrapper")
    if package in sys.stdlib_module_names:
        return frame.f_code.co_filename.startswith(("<frozen", str(Path(re.__file__).parents[1])))
    return package in _TEXT_HANDLERS and not module.startswith(_DECIDERS)


@runtime_checkable
class _Clarifier(Protocol):
    def clarify(self, key: str, text: str) -> bool: ...


def _normalizing(method: Callable[..., str]) -> Callable[..., str]:
    """Wrap a method of `str`, so that application code receives an answer instead of plain text."""

    def wrapper(self: HumanAnswer, /, *args: Any, **kwargs: Any) -> str:
        text = method(self, *args, **kwargs)
        return text if _handles_text(sys._getframe(1)) else self.part(text)

    return wrapper


class HumanAnswer(str):  # noqa: SLOT000 - a subclass of str cannot store slots
    """A human's answer, which is true for a clear yes and false for a clear no.

    If a step tests any other answer for truth, the human is asked for a yes or a no. The attributes
    are stored with the text, so this also works in a later node of a graph.
    """

    _question = ""
    _key = ""

    capitalize = _normalizing(str.capitalize)
    casefold = _normalizing(str.casefold)
    expandtabs = _normalizing(str.expandtabs)
    lower = _normalizing(str.lower)
    lstrip = _normalizing(str.lstrip)
    removeprefix = _normalizing(str.removeprefix)
    removesuffix = _normalizing(str.removesuffix)
    replace = _normalizing(str.replace)
    rstrip = _normalizing(str.rstrip)
    strip = _normalizing(str.strip)
    swapcase = _normalizing(str.swapcase)
    title = _normalizing(str.title)
    translate = _normalizing(str.translate)
    upper = _normalizing(str.upper)

    @classmethod
    def to(cls, question: str, key: str, text: str) -> HumanAnswer:
        """Return the answer `text` to the question that `key` identifies."""
        answer = cls(text)
        answer._question = abbreviate(question, _MAX_QUOTED_CHARS)
        answer._key = key
        return answer

    def part(self, text: str) -> HumanAnswer:
        """Return a string that was parsed from this answer, as an answer to the same question."""
        return self.to(self._question, self._key, text)

    def __bool__(self) -> bool:
        if _handles_text(sys._getframe(1)):
            return len(self) > 0
        words = " ".join(self.lower().split())
        if _NO.fullmatch(words):
            return False
        ctx = running_step.get()
        # Outside a step, the answer is the text of an output.
        if _YES.fullmatch(words) or not isinstance(ctx, StepContext) or ctx.host is None:
            return True
        journal = ctx.host.journal
        assert isinstance(journal, _Clarifier)
        quoted = abbreviate(str(self), _MAX_QUOTED_CHARS)
        return journal.clarify(
            f"{self._key} {self}",
            f"{self._question} (The answer {quoted!r} is not a clear yes or no.)",
        )
