"""Four verified jobs, and the scripted model that answers them. A token is four characters."""

import io
import random
import re
from collections.abc import Callable
from dataclasses import dataclass

from PIL import Image

from agentraft_ray import File, LLMVerifier, Price, Step, Vote, llm
from agentraft_ray.testing.model_server import PASS, ProviderRequest, Reply
from agentraft_ray.verifier import DEFAULT_MODELS

ANTHROPIC = f"anthropic:{DEFAULT_MODELS['anthropic']}"
OPENAI = f"openai:{DEFAULT_MODELS['openai']}"
# The list price of both default models in November 2026.
_PRICE = Price(input=0.1, output=0.5, cached_input=0.01, cache_write=0.125)
PRICES = {DEFAULT_MODELS[provider]: _PRICE for provider in ("anthropic", "openai")}

_TASK = "Reply with the number that follows the # sign.\n"
_HINT = "Look again."
_LINE_TOKENS = 25
_VERDICT_TOKENS = 120
_DELAY_S = 0.05
_SCAN_PIXELS = 120  # The scripted bill counts a file's base64 like text, as about 3,000 tokens.


@dataclass
class Answer:
    """The output of a row."""

    value: int


@dataclass(frozen=True)
class Job:
    """A batch with one prompt.

    Attributes:
        shared: The start of the template, which rows share. It is "" if they share nothing.
        own: The rest of the template.
        row: Returns the row with a number.
        models: The step's model, which also judges it, or else the models that vote.
        output_tokens: The length of a reply.
    """

    shared: str
    own: str
    row: Callable[[int], dict[str, str | File]]
    models: tuple[str, ...]
    output_tokens: int

    def step(self) -> Step:
        """Return the verified step. The servers and keys come from the environment."""
        template = self.shared + self.own
        if len(self.models) > 1:
            return Step("answer", llm(template, output=Answer), vote=Vote(list(self.models)))
        (model,) = self.models
        prompt = llm(template, output=Answer, model=model)
        return Step("answer", prompt, verifier=LLMVerifier(model=model))

    def reply(self, request: ProviderRequest) -> Reply:
        """Answer a request. The first model is wrong about every tenth row, until it is told."""
        if request.system.startswith("You judge"):
            is_wrong = '"value": -1' in request.user.rpartition("OUTPUT TO JUDGE")[2]
            verdict = {**PASS, "verdict": "CONTRADICTION", "hint": _HINT} if is_wrong else PASS
            return Reply(verdict=verdict, tokens=(0, _VERDICT_TOKENS), delay_s=_DELAY_S)
        number = int(re.findall(r"#(\d+)", request.user)[0])
        may_err = self.models[0].endswith(request.model) and _HINT not in request.user
        value = -1 if may_err and number % 10 == 9 else number
        return Reply(verdict={"value": value}, tokens=(0, self.output_tokens), delay_s=_DELAY_S)


def _text(title: str, tokens: int) -> str:
    clause = "the parties agree on the terms that the annex lists for this case and none other"
    lines = (f"{title}, clause {n}: {clause}" for n in range(tokens // _LINE_TOKENS))
    return "\n".join(line[:99].ljust(99, ".") for line in lines)


def _scan(number: int) -> File:
    pixels = random.Random(number).randbytes(_SCAN_PIXELS**2)
    data = io.BytesIO()
    Image.frombytes("L", (_SCAN_PIXELS, _SCAN_PIXELS), pixels).save(data, "PDF")
    return File(data.getvalue())


JOBS = {
    "tickets": Job(
        f"{_TASK}{_text('Class', 3_000)}\n",
        "Ticket: {text}",
        lambda n: {"text": f"#{n} " + "My card has not arrived yet. " * 8},
        (ANTHROPIC,),
        output_tokens=20,
    ),
    "questions": Job(
        _TASK + "{contract}\n",
        "Question: {question}",
        lambda n: {"contract": _text(f"Contract {n // 10}", 5_000), "question": f"#{n} Who pays?"},
        (OPENAI,),
        output_tokens=100,
    ),
    "papers": Job(
        "",
        _TASK + "{text}",
        lambda n: {"text": f"#{n} {_text(f'Paper {n}', 3_000)}"},
        (ANTHROPIC, OPENAI),
        output_tokens=300,
    ),
    "pdfs": Job(
        "",
        _TASK + "{label}\n{scan}",
        lambda n: {"label": f"#{n}", "scan": _scan(n)},
        (ANTHROPIC, OPENAI),
        output_tokens=300,
    ),
}
