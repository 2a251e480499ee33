"""The values that describe a step's calls, effects, questions and child runs in the log."""

from typing import Literal

from agentraft_ray._core.protocol.data.values import (
    ActionKey,
    Answers,
    EffectRef,
    LogValue,
    Payload,
)
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.trace import TraceKind

CallKind = Literal["call", "effect", "question", "run"]
"""The kind of a journal entry.

An entry is repeatable work, an action that must happen once, a question to a human, or a child run.
A child run is an effect whose `name` is the child's run id.
"""

CallStage = Literal[
    "began",
    "ended",
    "cancelled",
    "interrupted",
    "void",
    "reused",
    "claimed",
    "dropped",
    "waived",
    "shown",
    "discarded",
    "stored",
    "acting",
    "asking",
]
"""The event that a `CallRecorded` describes.

- ``began``: an effect is about to run, or a question was asked.
- ``ended``: a call or effect returned or raised, or the step received an answer. An effect
  ends with an error if its result cannot be stored, or after any exception in a log of 0.8.
- ``cancelled``: step code cancelled the call before it received an outcome.
- ``interrupted``: an effect is no longer running, and it is unknown whether it happened. For a
  child run: the step has cancelled its call, and the child is stopped.
- ``void``: an effect did not happen, or a child run failed. It may begin again.
- ``reused``: the step received the result of an effect that had already happened.
- ``claimed``: the step has replayed the earlier effect `id`, which no step held.
- ``dropped``: the step was allowed to return without requesting that effect again.
- ``waived``: a human allowed the step to start new effects without requesting that effect again.
- ``shown``: the step's model was told about that effect. These four stages have the kind "call".
- ``discarded``: the step no longer makes the call at `path`, so its outcome leaves the journal.
- ``stored``: the step has stored the inputs of a checked node, or the document of some parts, in
  the blob of `output`.
- ``acting``: a node may have acted without declaring an effect. `arguments` identifies its visit,
  and `error` is its exception, if it has raised one.
- ``asking``: that node waits for the answer to its own question, with which it will restart.
"""

ORPHANED = -1
"""The `lineage` of a copied effect or child run record whose step is not part of the fork."""

EFFECT_END_STAGES = ("ended", "interrupted", "void")
"""The stages after which an effect is no longer running."""


WaitCause = Literal["approval", "rejected", "disagreement", "unknown_effect", "question"]
"""The reason why a human is needed. "rejected" includes outputs on which a verifier abstained."""


class ListedCall(LogValue, frozen=True):
    """A call as a reviewer reads it. For a new call, see `EffectAnswer` for `id` and `content`."""

    name: str
    arguments: dict[str, str]
    id: bytes = b""
    content: bytes = b""
    is_child: bool = False


class ListedEffect(LogValue, frozen=True):
    """An effect that a question is about.

    Attributes:
        kind: An "effect", or a "child" run whose effects cannot be listed.
        result: The result as text, or "".
        inner: The effects that are undone together with this effect.
    """

    ref: EffectRef
    kind: Literal["effect", "child"]
    call: ListedCall
    result: str
    is_unknown: bool
    inner: tuple[EffectRef, ...] = ()


class Question(LogValue, frozen=True):
    """A question from a step to a human.

    Attributes:
        options: The allowed answers, or () for any text.
        default: The answer to use if there is none by `until`.
        until: The deadline as a Unix time, or 0 for no deadline.
        form: The JSON Schema of the answer, or "" for plain text.
        action: The call that the answer "no" refuses.
        effects: The earlier effects that the question is about.
        call: The new call that may repeat one of them.
        is_comparison: Whether the only effect is an earlier call of the same function.
        unknown_effect: The effect whose outcome is asked for, or None.
        execution: The `CallRecorded.execution` of that effect.
        culprit: The cause of that unknown outcome; see `Wait.culprit`.
        result: The question for that effect's result, which "yes" may answer too.
        result_id: The id of that question.
        output: The `output_content` of the output that may contradict the effects.
    """

    text: str
    options: tuple[str, ...] = ()
    default: str = ""
    until: float = 0.0
    form: str = ""
    cause: WaitCause = "question"
    action: ActionKey | None = None
    effects: tuple[ListedEffect, ...] = ()
    call: ListedCall | None = None
    is_comparison: bool = False
    unknown_effect: EffectRef | None = None
    execution: bytes = b""
    culprit: str = ""
    result: Question | None = None
    result_id: bytes = b""
    output: bytes = b""


class Predecessor(LogValue, frozen=True):
    """A child run whose place another call has taken. See `CallRecorded` for the attributes."""

    run: str
    key: bytes
    has_acted: bool


class ChildInfo(LogValue, frozen=True):
    """The description of a child run in the log of its parent.

    Attributes:
        name: The name with which checks blame the child.
        parent: The run that has created it.
        attempt: The number of the attempt that has created it.
        versions: The result of `child_versions`.
        verifier: A digest of the judges in the pipeline's verifier.
        checks: A digest of all members of that verifier.
        feedback: A digest of the hint or blame that it was created with, or "".
        is_declared: Whether `Step.children` lists its step or pipeline.
        generation: The number of forks between the first run of this child and this run.
        has_acted: False once it has ended without an effect, also in its descendants.
        context: The parent step's `Replay.context` if that step has built the child, or b"".
        is_named: Whether the call has passed `name=`.
        predecessor: The latest child with another task or pipeline that it has replaced.
        undone: The `EffectRef.id` of each undone effect that the child has taken into account.
        is_node: Whether the child is the visit of a checked node; see `NodeVisit`.
        attempts: For such a visit, the attempts of this run, also for `rejections` and `cost`.
        verdict_by: For such a visit, the verifier of its latest verdict, or "".
        first_output: For such a visit, the digest of its first run's output if all later runs have
            only checked it again, or b"".
    """

    name: str
    parent: str
    attempt: int
    versions: dict[str, tuple[str, str]]
    verifier: str
    feedback: str
    is_declared: bool
    generation: int = 0
    has_acted: bool = True
    context: bytes = b""
    is_named: bool = False
    predecessor: Predecessor | None = None
    undone: tuple[str, ...] = ()
    checks: str = ""
    is_node: bool = False
    attempts: int = 0
    rejections: int = 0
    cost: Cost = FREE
    verdict_by: str = ""
    first_output: bytes = b""


class CallDetails(LogValue, frozen=True):
    """The name, arguments and result of a step's call, as the step's verifier receives them.

    See `TracedCall` for the public form.

    Attributes:
        name: The name of the function, tool, model or pipeline, without any arguments.
        arguments: The encoded arguments by parameter name, with secrets masked, or None if there
            are none.
        view: The result in a framework-neutral form (see `encode_view`), or None if the record's
            output is the result.
        error: The error text.
        cost: The tokens and money that the call used, excluding the traced calls inside it.
        sample: The number of the sample that made the call, if the step votes.
        actions: The effects and blocked calls of a child run that has ended (see `encode_actions`),
            or the tools that ran at a model's provider. None if there are none.
        node_calls: For the visit of a checked node that has committed, the trace of its child run
            (see `encode_actions`). These calls take the visit's place in the step's trace.
        digests: The `comparison_digest` of each validated argument and default, including
            secrets, or None if they are not known.
        digest_key: The key of those digests.
        entities: The keys of the entities that an effect names, or () if they are not known.
        accepted: The `Impact.accepted` of a child run that has succeeded, or "".
        child: The description of a child run.
        extra: The `Impact.extra` of a child run that has ended, or None.
        blocked_before: For an effect, the digests of the arguments of the calls that its step has
            seen blocked before it.
        score: The `RunTotals.score` of a child run that has ended.
        answers: Its `RunTotals.answers`.
        agent: The name of the framework's agent that made the call, or "" if it is not known.
        body: For a tool that runs again in each replay, such as a sub-agent, the path under which
            its inner calls are recorded. It is b"" if they are under the call's own path.
        conversation: The id of the conversation of an agent's own model call. It is b"" for the
            call of a tool or guardrail, and in logs of 0.7.
        system_id: See `TracedCall`.
        node: The node of a graph that made the call, such as "research/grade[0]", or "". A
            subgraph and a node that only calls tools have no record of their own that could tell.
        may_edit: Whether the call's step has a working copy, whose edits a replay would repeat.
    """

    kind: TraceKind
    name: str
    arguments: Payload | None = None
    view: Payload | None = None
    error: str = ""
    cost: Cost = FREE
    sample: int = 0
    actions: Payload | None = None
    digests: dict[str, bytes] | None = None
    digest_key: bytes = b""
    entities: tuple[bytes, ...] = ()
    accepted: str = ""
    child: ChildInfo | None = None
    extra: Cost | None = None
    blocked_before: tuple[bytes, ...] = ()
    score: float | None = None
    answers: Answers | None = None
    agent: str = ""
    body: bytes = b""
    conversation: bytes = b""
    system_id: str = ""
    node: str = ""
    node_calls: Payload | None = None
    may_edit: bool = False


class GuardVerdict(LogValue, frozen=True):
    """The verdict of one rule of a guard, which checks a tool call before the call runs.

    Attributes:
        rule: The name of the rule, or "" for an approval that the agent's framework requested.
        outcome: See `RuleVerdict`. After an abstention, a human has "approved" or "refused" the
            call.
        arguments: The digest of the arguments that the verdict is about.
        hint: The reason why the call did not pass.
    """

    rule: str
    outcome: Literal["pass", "block", "error", "abstain", "unavailable", "approved", "refused"]
    arguments: bytes
    hint: str = ""


class GuardCheck(LogValue, frozen=True):
    """A guard's verdicts on one call of `tool`. The call needs a verdict from each of `rules`.

    Attributes:
        is_shadow: Whether the verdicts are only recorded, and do not block the call.
        is_copy: Whether this check repeats an earlier record and must not be counted again.
    """

    tool: str
    rules: tuple[str, ...]
    verdicts: tuple[GuardVerdict, ...] = ()
    is_shadow: bool = False
    is_copy: bool = False

    def allows(self, arguments: bytes) -> bool:
        """Return True if an effect may start with the arguments that have this digest."""
        rules = set()
        for verdict in self.verdicts:
            passes = self.is_shadow or verdict.outcome in ("pass", "approved")
            if not passes or verdict.arguments != arguments:
                return False
            rules.add(verdict.rule)
        return rules == set(self.rules)

    @property
    def objections(self) -> list[GuardVerdict]:
        """The verdicts that stop the call.

        In shadow mode, which only records verdicts, these are the verdicts that would have stopped
        the call or sent it to a human.
        """
        return [
            verdict
            for verdict in self.verdicts
            if verdict.outcome in ("block", "error", "refused")
            or (self.is_shadow and verdict.outcome == "abstain")
        ]

    @property
    def is_blocked(self) -> bool:
        """Whether the call was blocked or refused."""
        return not self.is_shadow and bool(self.objections)

    @property
    def is_new_block(self) -> bool:
        """Whether this is the first record of a blocked or refused call.

        A call that shadow mode would have blocked, but only recorded, counts too.
        """
        return not self.is_copy and bool(self.objections)
