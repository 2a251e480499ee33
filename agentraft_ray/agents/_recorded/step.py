"""The wrapper that records the SDK calls of a step function."""

import functools
import inspect
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, cast

from agentraft_ray._core.worker.journal.scopes import agent_step
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._providers.hooks import current_recorder
from agentraft_ray._util.blocking import is_async, run_blocking
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray._values.output_type import annotated_part
from agentraft_ray.agents._hosted_tools import read_only_names
from agentraft_ray.agents._mcp import checking_mcp_requests
from agentraft_ray.agents._recorded.recorder import StepRecorder
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Step, StepContext


def recorded[F: Callable[..., Any]](fn: F, *, read_only: Collection[str] = ()) -> F:
    """Return a step function whose model calls are traced, and replayed after an interruption.

    This covers any library that calls a model API through httpx, aiohttp, requests or boto3.
    Declare each tool that changes something with `Guard.effect`, because all other tools run again
    in a replay. A stream is read to its end before `fn` receives its first event. If no model call
    is observed or reported, the step's cost is unknown, and a budget rejects the step.

    An outage of an MCP request outside `ctx.call` ends the attempt, even if your framework catches
    the error.

    After a rejection, one retry of the step repeats only the last model call. That also applies to
    the adapters, and requires all of these conditions:

    - Another retry remains, because the last call may be unable to repair the output.
    - One conversation made all of the agent's model calls. The calls of an adapter's tools,
      sub-agents and guardrails do not count. A handoff to an agent with other instructions and
      tools starts a new conversation, and so does a graph's node with its own messages.
    - No effect and no human's answer followed that call.
    - The step does not use `edits`, whose retries start from the original files.
    - The step has no vote and no child runs, and the verdict blames no other step.

    The results of undeclared tools are sources for verifiers. A guard's rule finds the call of such
    a tool only if you make it with `current_step().call(...)`.

    The hint is added to the first new request of the conversation whose reply was the output. If
    the step has changed or combined the replies of several conversations, the last one receives the
    hint as a remark, and so do parallel ones with the same system prompt. To choose the request
    yourself, put `ctx.hint` into its prompt.

    Args:
        fn: A sync or async step function.
        read_only: The names of the hosted tools and MCP tools that change nothing. Any other MCP
            tool must be annotated as read-only, or be called inside an effect or `ctx.call`.

    Raises:
        InvalidConfig: `fn` is not a function, or `read_only` is not a collection of names.

    Notes:
        Create agents, sessions and memory inside `fn`. These are the bodies for the tested
        frameworks:

        - Agno: `agent.run(ctx.task.goal).content`. An effect's changes to the session state are
          lost in a replay.
        - CrewAI: `crew.kickoff({"goal": ctx.task.goal}).raw`, in a `def` step.
        - Google ADK: the text of the last event of `await
          InMemoryRunner(agent).run_debug(ctx.task.goal, quiet=True)`. Define effects with `async
          def`, and return a block to the model from `on_tool_error_callback`.
        - LiteLLM: your own loop. Catch `ActionBlocked`, and send its text as the tool's result.
        - LlamaIndex: `str(await agent.run(ctx.task.goal))`. Set `streaming=False` for exact token
          counts.
        - Microsoft Agent Framework: `(await agent.run(ctx.task.goal)).text`. The model sees a rule
          only if the client has `function_invocation_configuration={"include_detailed_errors":
          True}`.
        - DSPy: `program(question=ctx.task.goal).answer`. Use `dspy.LM(..., engine="litellm",
          cache=False)`, because the default engine has its own transport.
        - Claude Agent SDK: the `result` of the `ResultMessage` of `query(...)`. Pass that message's
          usage to `ctx.spend`. A tool of `create_sdk_mcp_server` can call a guarded function. When
          the step stops, the SDK's process may go on calling the model for a few seconds.
    """
    if isinstance(fn, Step) or not callable(fn):
        raise InvalidConfig(
            f"fn must be a step function, got {type(fn).__name__}. Write "
            "Step(name, recorded(function))."
        )
    names = read_only_names(read_only)
    unknown_cost = ThrottledWarning()

    async def async_step(ctx: StepContext) -> Any:
        if _join_recording(names):
            return await fn(ctx)
        return await _awaiting(ctx, StepRecorder(ctx, names, unknown_cost), lambda: fn(ctx))

    def sync_step(ctx: StepContext) -> Any:
        if _join_recording(names):
            return fn(ctx)
        recorder = StepRecorder(ctx, names, unknown_cost)
        with _recording(ctx, recorder):
            output = fn(ctx)
        if inspect.isawaitable(output):
            return _awaiting(ctx, recorder, lambda: output)
        run_blocking(recorder.finish())
        return output

    step = functools.wraps(annotated_part(fn))(async_step if is_async(fn) else sync_step)
    vars(step)["__signature__"] = read_signature(fn)
    vars(step)["recorded_function"] = fn  # All wrappers share their code; see `ChildDefinitions`.
    return cast("F", step)


def _join_recording(read_only: Collection[str]) -> bool:
    """Return True if the caller is a recorded function of the same step, and add to its reads."""
    recorder = current_recorder.get()
    if not (isinstance(recorder, StepRecorder) and recorder.is_responsible()):
        return False
    recorder.read_only.update(read_only)
    return True


@contextmanager
def _recording(ctx: StepContext, recorder: StepRecorder) -> Iterator[None]:
    try:
        with (
            assigned(agent_step, ctx),
            assigned(current_recorder, recorder),
            checking_mcp_requests(journal_of(ctx), recorder.read_only),
        ):
            yield
    except Exception as error:
        recorder.fail(error)
        raise


async def _awaiting(
    ctx: StepContext, recorder: StepRecorder, start: Callable[[], Awaitable[Any]]
) -> Any:
    with _recording(ctx, recorder):
        output = await start()
    await recorder.finish()
    return output
