"""The seam through which an evaluation controls a run.

Every function that the journal would call passes through `Interceptor.result` first, so an
interceptor can keep effects from running and can inject faults. Recording, replay, verification
and retries are unchanged. Ordinary runs have no interceptor.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from agentraft_ray._protocol.records import Payload
    from agentraft_ray._runtime.journal.call import CallSpec, StepCall
    from agentraft_ray._runtime.journal.effects import EffectSpec
    from agentraft_ray._runtime.journal.scopes import Scope
    from agentraft_ray.guard import RuleVerdict
    from agentraft_ray.pipeline import Pipeline, StepContext

__all__ = ["InjectedError", "Interceptor", "Substitute", "current_interceptor"]


class InjectedError(Exception):
    """The base of the errors that an interceptor raises in place of a tool."""


class Substitute(NamedTuple):
    """The result of a call whose function does not run.

    Attributes:
        data: The encoded result.
        view: See `CallDetails.view`.
        error: The text of a failure that the result reports.
        state: A snapshot of the agent's state to restore.
    """

    data: bytes
    view: Payload | None = None
    error: str = ""
    state: bytes | None = None


class Interceptor(Protocol):
    """Controls one run and its child runs. Its methods may be called from any thread of a step."""

    @property
    def verifies(self) -> bool:
        """Whether the verifiers of single calls apply."""

    def output(self, ctx: StepContext) -> bytes | None:
        """Return the encoded output of an attempt, or None to run the step. It may raise like the step."""

    def effect(self, ctx: StepContext, scope: Scope, spec: CallSpec, effect: EffectSpec) -> tuple[CallSpec, EffectSpec]:
        """Return the effect to request in place of the one that the step has requested."""

    async def check(self, call: StepCall, rules: Sequence[str], run_rules: Callable[[], Awaitable[list[RuleVerdict]]]) -> list[RuleVerdict]:
        """Return the verdicts of a guard's rules."""

    async def result(self, call: StepCall) -> Substitute | None:
        """Return the result of a call, or None to run its function. It may raise like the function."""

    def child(self, pipeline: Pipeline) -> Pipeline:
        """Return the pipeline to run in place of a child's."""


current_interceptor: ContextVar[Interceptor | None] = ContextVar("agentraft_interceptor", default=None)
"""The interceptor of the runs that the calling code starts in this process."""
