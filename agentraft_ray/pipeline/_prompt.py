"""`Prompt`: the step function that `llm` returns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from agentraft_ray._values.file import File
from agentraft_ray._values.output_type import TypedFunction
from agentraft_ray.pipeline._context import StepContext

if TYPE_CHECKING:
    from agentraft_ray._serving.settings import EngineSettings

__all__ = ["CANDIDATES_IN_VOTE", "Prompt", "PromptFunction", "PromptText", "prompt_in"]

CANDIDATES_IN_VOTE = (
    "candidates= must not be combined with a Vote or a list of models, because a vote draws its "
    "own samples. Pass one model and max_retries=, or remove candidates=."
)

_Parts = str | Sequence[str | File]
PromptFunction = Callable[[StepContext], _Parts | Awaitable[_Parts]]


@dataclass(frozen=True, kw_only=True, eq=False)
class Prompt(TypedFunction):
    """A step function that sends one prompt to a model. Create it with `llm`.

    Attributes:
        template: The unfilled template, or None if `function` builds the prompt.
        function: The function that builds the prompt, or None for a template.
        system: The system prompt as its author wrote it, or "".
        output: The output type or JSON Schema.
        models: The names in `model=`. It is empty if only a `Vote` names the models.
        placeholders: The distinct placeholders of the template and the system prompt, such as
            ``order.id``, in order.

    Examples:
        >>> from agentraft_ray import llm
        >>> prompt = llm("Is {order.id} in {text}?", output=bool, model="openai:MODEL")
        >>> prompt.placeholders
        ('order.id', 'text')
    """

    template: str | None
    function: PromptFunction | None
    system: str
    output: object
    models: tuple[str, ...]
    placeholders: tuple[str, ...]
    # The remaining fields are for the runtime.
    escalates: bool = field(repr=False)  # Whether `models` become the stages of the step's vote.
    instructions: str = field(repr=False)  # The system prompt and the description of the output.
    settings: Mapping[str, object] = field(repr=False)  # They determine the step's version.
    check_voters: Callable[[Sequence[Sequence[str]]], None] = field(repr=False)
    check_names: Callable[[Mapping[str, object], Collection[str]], None] = field(repr=False)
    # Returns the settings of the self-hosted models among the given names.
    engines: Callable[[Iterable[str]], Mapping[str, EngineSettings]] = field(repr=False)

    def __post_init__(self) -> None:
        # Decorators and the fingerprints of child runs read these names.
        for name in ("__module__", "__name__", "__qualname__"):
            object.__setattr__(self, name, getattr(self.run, name))

    async def __call__(self, ctx: StepContext) -> Any:
        """Fill in the prompt from `ctx`, and return the model's typed reply."""
        return await self.run(ctx)


class PromptText(NamedTuple):
    """The unfilled texts of a prompt, which tell a judge what was asked.

    Attributes:
        template: The template, or "" if a function builds the prompt.
        system: The system prompt, with the description of the output.
        child: The name of the child's step that has the prompt, or "" for the step's own prompt.
    """

    template: str = ""
    system: str = ""
    child: str = ""


def prompt_in(function: object) -> Prompt | None:
    """Return the prompt that a function is or decorates, or None."""
    while function is not None and not isinstance(function, Prompt):
        function = getattr(function, "__dict__", {}).get("__wrapped__")
    return function
