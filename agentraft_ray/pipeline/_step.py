"""`Step`, its settings and the `step` decorator."""

import inspect
import json
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from functools import cached_property, lru_cache
from typing import Any, Literal, TypedDict, Unpack, cast, overload

from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import running_step
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._values.annotations import bare
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import InvalidPipeline
from agentraft_ray.pipeline._context import StepContext
from agentraft_ray.pipeline._error_bound import ErrorBound
from agentraft_ray.pipeline._operations import Child, VerifierLike
from agentraft_ray.pipeline._prompt import (
    CANDIDATES_IN_VOTE,
    OpenedStage,
    Prompt,
    PromptText,
    may_abstain,
    prompt_in,
)
from agentraft_ray.pipeline._sync_context import SyncStepContext

StepFunction = Callable[[StepContext], Any]
StepFn = StepFunction
AnyStepFunction = StepFunction | Callable[[SyncStepContext], Any]


_MAX_STEP_NAME_CHARS = 200
_RAY_OPTIONS = ("accelerator_type", "label_selector", "memory", "runtime_env")
_CACHED = ("_class_fields", "_is_typed", "_may_have_no_result", "as_child")
_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


class Criticality(str, Enum):
    """How thoroughly a tiered verifier checks a step's output.

    LOW uses only the rules, MEDIUM also uses the small model, and HIGH also uses the large model.
    """

    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"


@dataclass(frozen=True, slots=True)
class Vote:
    """A vote among several samples of one step. The winning output is then verified.

    Use a vote if code cannot check the output. A voter is usually a model, a sample is one voter's
    output, and a stage is a group of voters whose samples are compared.

    With `voters`, the step runs once for each voter of a stage and reads `ctx.voter`. A
    disagreement, rejection or abstention starts the next stage, so stages replace retries. After
    the last stage, the step follows `on_undecided`, and a reviewer can pick a candidate. A stage
    ends as soon as it cannot succeed. Each sample is stored, and is not repeated after a crash.

    Records are compared by field, and their agreed fields are merged. Numbers and dates are
    compared by value, and text fields without regard to case and spacing. The order of a list
    counts, unless the key is `keys.any_order`. A reviewer answers only the disputed fields.

    Without `voters`, each attempt draws up to `max_samples` samples of the same function. This is
    first-to-ahead-by-k voting (Wald's sequential test, as in MAKER, arXiv 2511.09030).

    A vote does not detect a mistake that the voters share. The step may have effects only if this
    and all later stages have one voter each.

    These rules apply to the stages:

    - If several outputs win together, the output of the earlier voter is verified and committed.
    - A voter receives the hint of a rejection only if it was in the previous stage too. So
      `[["mini"], ["mini"], ["large"]]` has one retry with a hint. `max_retries` does not apply.
    - A stage ends as soon as it cannot succeed. A unanimous stage starts with two voters. It calls
      further voters only if these agree, or if the output is a record. Put the cheapest voters
      first.
    - A voter that raises an error or exceeds the step's timeout casts no vote. If the vote ends
      without a winner, the reason names that voter and its error. During an outage, the run waits.
    - If a server answers two voters of a stage with one model, as a local server may, the second
      casts no vote. To sample one model twice, name it twice.
    - A run keeps the voters that it started with. Fork it to use others.

    Examples:
        Two small models read the receipt. A larger model is called only if they disagree.

        >>> from agentraft_ray import Step, Task, Vote, llm, wrap
        >>> small = ["openai:gpt-6-luna", "anthropic:claude-haiku-5-5"]
        >>> vote = Vote([small, ["anthropic:claude-sonnet-5-5"]])
        >>> step = Step("total", llm("What is the total? {text}", output=float), vote=vote)
        >>> wrap(step).run_sync(Task("Read the receipt", {"text": "TOTAL 18,50"})).output
        18.5

    Attributes:
        voters: A list of stages, each a list of names such as models. A flat list is one stage.
        key: A sync or async function ``key(output, task)``. Outputs with equal keys agree, and
            None marks an unusable output. See `agentraft_ray.keys`. Only `keys.fields` and
            `keys.any_order` keep the vote by field.
        margin: The lead over every other value that wins. By default, a stage must be unanimous,
            as must a stage with at most this many voters. Several voters need at least 2.
        max_samples: The limit on an attempt's samples if there are no `voters`.
        calibration: An `ErrorBound` or the path of its file. The step then uses the certified
            stages and threshold. `wrap` rejects it if the step has changed since it was measured.

    Raises:
        InvalidPipeline: A field is invalid, or there are neither `voters` nor a `margin`.
    """

    voters: Sequence[Sequence[str]] = ()
    _: KW_ONLY
    key: Callable[[Any, Any], object] | None = None
    margin: int | None = None
    max_samples: int = 32
    calibration: ErrorBound | str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        stages = [self.voters] if _is_stage(self.voters) else self.voters
        if not isinstance(stages, list | tuple) or not all(map(_is_stage, stages)):
            raise InvalidPipeline(
                f"Vote.voters must be a list of stages that are lists of names, got "
                f"{self.voters!r:.200}. Write voters=[['mini', 'flash'], ['large']], for example."
            )
        object.__setattr__(self, "voters", tuple(map(tuple, stages)))
        object.__setattr__(self, "calibration", _load_error_bound(self.calibration, "Vote"))
        if self.key is not None and not accepts_arguments(self.key, 2):
            raise InvalidPipeline(
                f"Vote.key must be a function of the output and the task, got {self.key!r:.200}."
            )
        if self.margin is None and stages:
            return
        if not isinstance(self.margin, int) or self.margin < 1:
            raise InvalidPipeline(
                f"Vote.margin must be a positive integer, got {self.margin!r}. It may be omitted "
                "only if there are voters."
            )
        most = max(map(len, stages), default=self.max_samples)
        if not isinstance(most, int) or most < self.margin:
            name = "The largest stage of Vote.voters" if stages else "Vote.max_samples"
            raise InvalidPipeline(f"{name} must be at least margin={self.margin}, got {most!r}.")
        if stages and self.margin == 1 < most:
            raise InvalidPipeline(
                "Vote.margin must be at least 2 if a stage has several voters, got 1, with which "
                "the first voter would decide alone. Omit it to require unanimity."
            )

    @property
    def stages(self) -> tuple[tuple[str, ...], ...]:
        """The voters of each stage that runs."""
        return self.bound.stages if self.bound else tuple(map(tuple, self.voters))

    @property
    def bound(self) -> ErrorBound | None:
        """The loaded `calibration`, or None."""
        return self.calibration if isinstance(self.calibration, ErrorBound) else None


def _load_error_bound(calibration: object, owner: Literal["Step", "Vote"]) -> ErrorBound | None:
    """Return the bound of a `calibration` argument."""
    bound = (
        ErrorBound.load(calibration) if isinstance(calibration, str | os.PathLike) else calibration
    )
    if bound is not None and not isinstance(bound, ErrorBound):
        raise InvalidPipeline(
            f"{owner}.calibration must be an ErrorBound or a path, got {type(bound).__name__}. Run "
            "`agentraft verifier calibrate`."
        )
    if bound is not None and owner != (expected := "Vote" if bound.stages else "Step"):
        raise InvalidPipeline(
            f"This bound must be passed to {expected}(calibration=), got {owner}."
        )
    return bound


def _is_stage(names: object) -> bool:
    return (
        isinstance(names, list | tuple)
        and bool(names)
        and all(isinstance(name, str) and name and name.isprintable() for name in names)
    )


@dataclass
class Step:
    """A step of a pipeline: a function and the settings for verifying, retrying and placing it.

    Most steps need only a name, a function and a `verifier`. The output is committed, and passed
    to later steps, only if its verifiers pass it. After a rejection, the function runs again with a
    hint that says what was wrong. If a check returns False, its docstring is that hint.

    Examples:
        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> def is_quoted(output: str, mail: str) -> bool:
        ...     '''Copy the order number exactly as it is written.'''
        ...     return output in mail
        >>> find = llm("Reply with only the order number: {mail}", model="openai:gpt-6-luna")
        >>> step = Step("order", find, verifier=is_quoted, max_retries=3)
        >>> task = Task("Find the order", {"mail": "Where is my order A-17?"})
        >>> wrap(step).run_sync(task).output
        'A-17'

    Attributes:
        name: The name of the step, unique in its pipeline. It has 1 to 200 printable characters.
        fn: A sync or async function that takes a `StepContext` and returns the step's output.
        goal: A description of what the step should achieve. Verifiers check the output against it.
        verifier: The check for this step's output: a `Verifier`, a function, or a list of them.
            A function's parameters may name `output`, `task`, `request`, earlier steps or inputs.
            The output must pass all of them, and also the verifier that you pass to `wrap`.
        criticality: How thoroughly a tiered verifier checks the output.
        may_be_empty: Whether an empty output, such as an empty list, is valid. By default it is
            rejected, because it usually means that the step has failed. A prompt or a vote that
            declares an output type other than `str` follows that type instead.
        after: The names of the steps that this step depends on. Defaults to the step listed before
            it. Pass `()` for no dependencies.
        children: The steps and pipelines that `fn` passes to `StepContext.run`. List them, so that
            an edit of a child makes a batch's rows stale. A step with children may return None or
            an empty list if its return annotation allows that.
        max_retries: The number of retries. Defaults to `wrap(max_retries=)`, or 2 in a child run.
        max_errors: A separate number of retries for exceptions and timeouts. By default they count
            toward `max_retries`.
        timeout_s: The time limit for one attempt, in seconds.
        needs_approval: Whether a human must approve the output before it is committed, or a
            function of the output that decides this.
        approve_before: Whether a human must approve the step before it runs.
        vote: A `Vote` among several samples, for an output that code cannot check. The winning
            output is then verified.
        calibration: An `ErrorBound` that an audit has certified, or the path of its file. An output
            whose score exceeds the certified threshold then waits for a human, even if it passes.
            If the step has voters, pass the bound to its `Vote` instead.
        version: A label for the step's behaviour, which is part of the pipeline's fingerprint.
            Change it when the data, variables or libraries that the step reads change its results.
            A batch notices edits of the step's code by itself.
        isolate: Pass "process" to run the step in a separate process. Requires a cluster.
        num_cpus: The number of CPUs that Ray reserves for the step. Requires a cluster.
        num_gpus: The number of GPUs that Ray reserves for the step. Requires a cluster.
        resources: The custom Ray resources that the step needs. Requires a cluster.
        ray_options: Further Ray options for the step's workers: `memory`, `accelerator_type`,
            `label_selector` and `runtime_env`. Requires a cluster.

    Raises:
        InvalidPipeline: A field is invalid.
    """

    name: str
    fn: AnyStepFunction
    goal: str | None = None
    criticality: Criticality = Criticality.MEDIUM
    max_retries: int | None = None
    _: KW_ONLY
    after: Sequence[str] | str | None = None
    timeout_s: float | None = None
    max_errors: int | None = None
    needs_approval: bool | Callable[[Any], Any] = False
    approve_before: bool = False
    vote: Vote | None = None
    version: str = ""
    isolate: Literal["process"] | None = None
    num_cpus: float | None = None
    num_gpus: float | None = None
    resources: Mapping[str, float] | None = None
    verifier: VerifierLike | None = None
    may_be_empty: bool = False
    ray_options: Mapping[str, Any] | None = None
    calibration: ErrorBound | str | os.PathLike[str] | None = None
    children: Sequence[Child] = ()

    def __post_init__(self) -> None:
        # The function of such a child may have captured the inputs of the step that builds it.
        vars(self)["is_built_in_step"] = running_step.get() is not None
        if callable(self.name):
            raise InvalidPipeline(
                "The first argument of Step must be its name, got a function. Use "
                f"Step({function_name(self.name)!r}, {function_name(self.name)})."
            )
        if (
            not isinstance(self.name, str)
            or not self.name
            or len(self.name) > _MAX_STEP_NAME_CHARS
            or _CONTROL.search(self.name)
        ):
            raise InvalidPipeline(
                f"A step name must be 1 to {_MAX_STEP_NAME_CHARS} printable characters, got "
                f"{self.name!r}."
            )
        if not callable(self.fn):
            raise InvalidPipeline(
                f"step {self.name!r}: fn must be a function that takes the step context, got "
                f"{type(self.fn).__name__}."
            )
        if not accepts_arguments(self.fn, 1):
            raise InvalidPipeline(
                f"step {self.name!r}: fn must be callable with one argument, the step context."
            )
        if not isinstance(self.version, str):
            raise InvalidPipeline(
                f"step {self.name!r}: version must be a string, got {self.version!r}. Write "
                'version="2", for example.'
            )
        self._check_limits()
        prompt = self._prompt
        if self.vote is None and prompt and prompt.escalates:
            self.vote = Vote([[model] for model in prompt.models])
        if self.vote is not None and not isinstance(self.vote, Vote):
            raise InvalidPipeline(
                f"step {self.name!r}: vote must be a Vote, got {self.vote!r}. Write "
                "vote=Vote(margin=3), for example."
            )
        if self.max_retries and not self._has_retries:
            raise InvalidPipeline(
                f"step {self.name!r}: max_retries must not be set with Vote(voters=) or a list of "
                "models, because stages replace retries. Repeat a stage instead."
            )
        self.calibration = _load_error_bound(self.calibration, "Step")
        if prompt:
            self._check_voters(prompt)
        self.criticality = Criticality(self.criticality)
        if isinstance(self.after, str):
            self.after = (self.after,)
        _check_ray_options(self.name, self.ray_options or {})
        self._collect_children()

    def _collect_children(self) -> None:
        """Check the declared children, and add the checked nodes of the step's graph."""
        if not isinstance(self.children, Collection) or not all(
            isinstance(child, Step) or hasattr(child, "block") for child in self.children
        ):
            raise InvalidPipeline(
                f"step {self.name!r}: children must be a list of steps and pipelines, got "
                f"{self.children!r:.100}."
            )
        # `dataclasses.replace` passes the nodes of the earlier function as children.
        declared = [child for child in self.children if not _is_node_pipeline(child)]
        self.children = (*declared, *self._nodes.values())
        if self._nodes and self.vote:
            raise InvalidPipeline(
                f"step {self.name!r}: a graph with checks= must not vote as a whole. Pass the vote "
                "to one of its nodes, as in Node(vote=...)."
            )

    def _check_voters(self, prompt: Prompt) -> None:
        if self.vote and "candidates" in prompt.settings:
            raise InvalidPipeline(f"step {self.name!r}: {CANDIDATES_IN_VOTE}")
        voters = [name for stage in self.vote.voters for name in stage] if self.vote else []
        if name := next(filter(may_abstain, [*voters, *prompt.models]), None):
            if self._bound:
                raise InvalidPipeline(
                    f"step {self.name!r}: calibration must not be set with {name!r}, because no "
                    "error bound covers a stage that may abstain. Remove one of them."
                )
            if self.fn is not prompt:
                raise InvalidPipeline(
                    f"step {self.name!r}: a prompt for {name!r} must have no decorator, because "
                    "it may abstain. Move the decorator's code to the next step."
                )
        if self.vote and self.vote.bound:  # The certified policy may omit some voters.
            prompt.check_voters(self.vote.voters)
        prompt.check_voters(self._stages)

    def _check_limits(self) -> None:
        for name in ("max_retries", "max_errors", "timeout_s"):
            value = getattr(self, name)
            if value is not None and value < 0:
                raise InvalidPipeline(
                    f"step {self.name!r}: {name} must not be negative, got {value}."
                )
        if self.timeout_s == 0:
            raise InvalidPipeline(
                f"step {self.name!r}: timeout_s must be positive, got 0. Leave it out for no "
                "timeout."
            )

    # The following properties are shared within the package, but are not part of the public API.

    @property
    def _bound(self) -> ErrorBound | None:
        """The loaded `calibration` of the step or of its vote, or None."""
        if isinstance(self.calibration, ErrorBound):
            return self.calibration
        return self.vote.bound if self.vote else None

    @property
    def _prompt(self) -> Prompt | None:
        """The step's function without its decorators if `llm` created it, or else None."""
        return prompt_in(self.fn)

    @property
    def _stages(self) -> tuple[tuple[str, ...], ...]:
        """The voters of each stage that runs, or an empty tuple if the step has no voters."""
        return self.vote.stages if self.vote else ()

    @property
    def _first_stages(self) -> Mapping[str, OpenedStage]:
        """The models of the step's prompt that may abstain, by name."""
        prompt = self._prompt
        return prompt.first_stages(stage[0] for stage in self._stages) if prompt else {}

    @property
    def _only_model(self) -> str:
        """The model that answers the step's prompt alone, after any first stages, or ""."""
        if (prompt := self._prompt) is None:
            return ""
        if not (self.vote and self.vote.voters):
            return "".join(prompt.models)
        others = {stage for stage in self._stages if not may_abstain(stage[0])}
        is_plain = self.vote.key is None and may_abstain(self._stages[0][0])
        voters = [name for stage in others for name in stage]
        return voters[0] if is_plain and len(voters) == 1 else ""

    @property
    def _has_retries(self) -> bool:
        """Whether `max_retries` applies. Stages replace retries, unless they are first stages."""
        return not self._stages or self._stages.count((self._only_model,)) == 1

    @property
    def _prompt_texts(self) -> tuple[PromptText, ...]:
        """The templates and system prompts of the step and of its declared children."""
        texts = []
        if prompt := self._prompt:
            own = (prompt.template or "", prompt.instructions)
            # A log cannot store lone surrogates.
            texts.append(PromptText(*(text.encode(errors="replace").decode() for text in own)))
        for child in self.children:
            for inner in getattr(child, "block", [child]):
                texts += [it._replace(child=it.child or inner.name) for it in inner._prompt_texts]
        return tuple(dict.fromkeys(texts))

    @property
    def _nodes(self) -> Mapping[str, Any]:
        """The pipeline of each checked node of the step's graph, by the node's name.

        A child with a node's function takes that node's place. A diagnosis adds votes in this way.
        """
        nodes: Mapping[str, Any] = getattr(self.fn, "__dict__", {}).get("checked_nodes", {})
        if not nodes:
            return nodes
        children: list[Any] = [child for child in self.children if _is_node_pipeline(child)]
        by_function = {child.block[0].fn: child for child in children}
        return {key: by_function.get(node.block[0].fn, node) for key, node in nodes.items()}

    @property
    def _acting_nodes(self) -> list[str]:
        """The nodes, as "step/node", whose actions are no effects, so nothing can stop them."""
        marks = getattr(self.fn, "__dict__", {})
        while "acting_nodes" not in marks and "recorded_function" in marks:  # As in `edits`.
            marks = getattr(marks["recorded_function"], "__dict__", {})
        return [f"{self.name}/{node}" for node in marks.get("acting_nodes", ())]

    @property
    def _is_node(self) -> bool:
        """Whether the step runs one checked node of a graph."""
        return "is_node" in getattr(self.fn, "__dict__", {})

    @property
    def _is_prompt(self) -> bool:
        """Whether the step's function was created by `llm`."""
        return self._prompt is not None

    @cached_property
    def _class_fields(self) -> dict[str, list[Any]]:
        """The declared classes of each field of the output by its path, or of the output by ""."""
        return OutputType(self.fn).shape.class_fields()

    @cached_property
    def _is_typed(self) -> bool:
        """Whether this is a prompt or a vote that declares an output type other than `str`.

        The type then decides which outputs are valid, and the rules for prose do not apply.
        """
        if self._is_node:  # An update may be empty, or report an error to the next node.
            return True
        if prompt := self._prompt:
            return prompt.output is not str
        return bool(self.vote) and bare(OutputType(self.fn).annotation) not in (str, Any, object)

    @cached_property
    def _may_have_no_result(self) -> bool:
        """True if the step has `children` and its return type determines if None or `[]` passes."""
        has_children = len(self.children) > len(self._nodes)
        return has_children and bare(OutputType(self.fn).annotation) not in (str, Any, object)

    def __getstate__(self) -> dict[str, Any]:
        """Omit cached values, because a cluster identifies a pipeline by its pickled form."""
        return {name: value for name, value in vars(self).items() if name not in _CACHED}

    def __call__(self, ctx: StepContext | SyncStepContext) -> Any:
        """Call the step's function directly, without verifying its output."""
        return self.fn(cast("Any", ctx))  # both annotations name the same class

    async def execute(self, ctx: StepContext | SyncStepContext) -> Any:
        """Run the step's sync or async function without verification, for use in unit tests.

        Args:
            ctx: The context to pass to the function.

        Returns:
            The function's output.
        """
        return await maybe_await(self(ctx))


def _is_node_pipeline(child: Child) -> bool:
    return any(step._is_node for step in getattr(child, "block", ()))


def _check_ray_options(name: str, options: Mapping[str, Any]) -> None:
    if unknown := [key for key in options if key not in _RAY_OPTIONS]:
        raise InvalidPipeline(
            f"step {name!r}: the keys of ray_options must be among {', '.join(_RAY_OPTIONS)}, got "
            f"{unknown[0]!r}. Pass num_cpus, num_gpus and resources to Step itself."
        )
    try:
        json.dumps(dict(options))
    except (TypeError, ValueError) as error:
        raise InvalidPipeline(f"step {name!r}: ray_options must be JSON data. {error}.") from None


def ray_options_of(step: Step) -> dict[str, Any]:
    """Return all Ray options that a step sets for its workers."""
    resources = {name: amount for name, amount in (step.resources or {}).items() if amount}
    options = {"num_cpus": step.num_cpus, "num_gpus": step.num_gpus, "resources": resources}
    return {key: value for key, value in {**options, **(step.ray_options or {})}.items() if value}


class StepOptions(TypedDict, total=False):
    """The optional fields of `Step`, as keyword arguments of `@step`."""

    goal: str | None
    criticality: Criticality
    max_retries: int | None
    after: Sequence[str] | str | None
    timeout_s: float | None
    max_errors: int | None
    needs_approval: bool | Callable[[Any], Any]
    approve_before: bool
    vote: Vote | None
    version: str
    isolate: Literal["process"] | None
    num_cpus: float | None
    num_gpus: float | None
    resources: Mapping[str, float] | None
    verifier: VerifierLike | None
    may_be_empty: bool
    ray_options: Mapping[str, Any] | None
    calibration: ErrorBound | str | os.PathLike[str] | None
    children: Sequence[Child]


@overload
def step(name: AnyStepFunction, **options: Unpack[StepOptions]) -> Step: ...
@overload
def step(
    name: str | None = None, **options: Unpack[StepOptions]
) -> Callable[[AnyStepFunction], Step]: ...
def step(name: Any = None, **options: Unpack[StepOptions]) -> Any:
    """Turn a function into a `Step`.

    Use it as ``@step``, ``@step()`` or ``@step("name", goal=..., criticality=...)``.

    Args:
        name: The name of the step. Defaults to the function's name.
        **options: The other fields of `Step`.

    Examples:
        >>> @step(goal="Say hello")
        ... def greet(ctx): return "Hello."
        >>> greet.name, greet.goal
        ('greet', 'Say hello')
    """
    if callable(name):
        return Step(function_name(name), name, **options)
    return lambda fn: Step(name or function_name(fn), fn, **options)


def function_name(fn: Any) -> str:
    """Return the name of a function, or the class name of another callable."""
    return str(getattr(fn, "__name__", type(fn).__name__))


# Inspecting a built-in is slow: its signature is parsed from text, with a copy of `sys.modules`.
_builtin_signature = lru_cache(maxsize=16)(read_signature)


def accepts_arguments(fn: Any, count: int) -> bool:
    """Return True if `fn` accepts `count` positional arguments, or its signature is unknown."""
    try:
        signature = _builtin_signature(fn) if inspect.isbuiltin(fn) else read_signature(fn)
    except TypeError, ValueError:
        return callable(fn)
    try:
        signature.bind(*[None] * count)
    except TypeError:
        return False
    return True
