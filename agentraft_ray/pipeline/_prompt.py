"""`Prompt`: the step function that `llm` returns."""

# `inspect.signature` would fail on the names that only type checkers import.
from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

from agentraft_ray._files.file import File
from agentraft_ray._values.output_type import TypedFunction
from agentraft_ray.pipeline._context import StepContext

if TYPE_CHECKING:
    from agentraft_ray._core.protocol.data.values import Watch
    from agentraft_ray._serving.settings import EngineSettings


CANDIDATES_IN_VOTE = (
    "candidates= must not be combined with a Vote or a list of models, because a vote draws its "
    "own samples. Pass one model and max_retries=, or remove candidates=."
)

TRAINED = "trained"
"""The prefix of a classifier of ``agentraft verifier train`` among the models of a prompt."""

SYSTEM_ONE = "system-one"
OPENAI_DECISIONS = "openai-decisions"

SPOT_CHECK_SHARE = 0.02
"""The share of a batch's rows that a model which is sure of them leaves to the next stage."""

_ABSTAINING = (f"{TRAINED}:", f"{SYSTEM_ONE}:", f"{OPENAI_DECISIONS}:")

_Parts = str | Sequence[str | File]
PromptFunction = Callable[[StepContext], _Parts | Awaitable[_Parts]]


def may_abstain(model: str) -> bool:
    """Return True if a model has a probability for each class, and abstains if it is unsure."""
    return model.startswith(_ABSTAINING)


class OpenedStage(Protocol):
    """A model that may abstain, with its threshold."""

    @property
    def identity(self) -> str:
        """The `class_model` of a verifier that uses the same model."""

    @property
    def version(self) -> str:
        """A digest of the model and its threshold."""

    @property
    def watch(self) -> Watch:
        """The baseline with which a batch compares the model's predictions."""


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
    # Returns the models that may abstain among the given names.
    first_stages: Callable[[Iterable[str]], Mapping[str, OpenedStage]] = field(repr=False)
    # Returns the `settings` of this prompt without such models, and with the given `model=`.
    pilot_settings: Callable[[str | None], Mapping[str, object]] = field(repr=False)
    id: str = field(repr=False)  # A digest of the template and the system prompt.
    request_maker: object = field(repr=False)  # A `RequestMaker`, which is in a higher layer.
    returns_reply: ClassVar[bool] = True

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
