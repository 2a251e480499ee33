"""Shortcuts for `Client.decide`, which `Client` and `Coordinator` share.

Each shortcut only finds a wait. All decisions, also those of the command line and the HTTP API, are
validated and stored in one place.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from agentraft_ray.client._decisions import Decision
from agentraft_ray.client._views import WaitView
from agentraft_ray.errors import WaitEnded


class _Client(Protocol):
    async def waits(self, run_id: str) -> list[WaitView]: ...
    async def wait_at(self, run_id: str, step: str, wait_id: str = "") -> WaitView: ...
    async def wait_under(self, run_id: str, step: str, wait_id: str = "") -> WaitView: ...
    async def question(self, run_id: str, question: str = "") -> WaitView: ...
    async def decide(self, decision: Decision) -> int: ...


Send = Callable[[_Client], Coroutine[Any, Any, object]]
"""A function that sends decisions through a client."""


class DecisionVerbs(ABC):
    """Methods that find a wait and pass a `Decision` to `Client.decide`, which validates it."""

    @abstractmethod
    async def _send(self, run_id: str, send: Send) -> None:
        """Call `send`, which decides waits of a run or of its descendants."""

    async def _decide_step(self, step: str, decision: Decision) -> None:
        async def send(client: _Client) -> None:
            find = client.wait_under if decision.blame or decision.wait_id else client.wait_at
            wait = await find(decision.run_id, step, decision.wait_id)
            await client.decide(replace(decision, run_id=wait.run_id, wait_id=wait.id))

        await self._send(decision.run_id, send)

    async def accept(
        self,
        run_id: str,
        step: str,
        value: Any = ...,
        *,
        fields: Mapping[str, Any] | None = None,
        by: str = "",
        note: str = "",
        wait_id: str = "",
    ) -> None:
        """Accept a value as the output of a step that waits for review, or let the step start.

        A value other than the waiting output must pass the step's type and verifier, or the step
        waits again. The run continues automatically if a live coordinator has submitted it or has
        called `Coordinator.resume_all`. Otherwise, call `Coordinator.resume`.

        Args:
            run_id: The id of the run.
            step: The name of the step.
            value: The correct output. By default, the waiting output is accepted as it is.
            fields: Instead of `value`, the correct value of each `Dispute.field` and of any other
                field, such as ``{"lines[2].price": 8}``. None removes a row of a list.
            by: The reviewer's name, for the log.
            note: The reason, which is required for an output that has not passed verification.
            wait_id: The id of the wait that was reviewed, from `RunResult.waits` or `WaitView.id`,
                or "" for the current wait. With an id, the wait may belong to a child run.

        Raises:
            WaitEnded: The step is not waiting, or the wait was already decided.
            AgentRaftError: A reason or a disputed value is missing.
        """
        decision = Decision(run_id, wait_id, "accept", value, fields=fields, by=by, note=note)
        await self._decide_step(step, decision)

    async def reject(
        self,
        run_id: str,
        step: str,
        *,
        by: str = "",
        note: str = "",
        blame: str = "",
        remove_notes: Sequence[str] = (),
        wait_id: str = "",
    ) -> None:
        """Reject the output, or the start, of a step that is waiting for review.

        A rejected output is discarded and the step is retried. Rejecting the start of a step ends
        the run.

        With `blame`, the run goes back to an earlier step instead, and the waiting item is not
        refused. The item may then also be a question or an action, or wait in a child run::

            await coordinator.reject("r1", "pay", blame="read", note="The total is 100.00.")

        Args:
            run_id: The id of the run.
            step: The name of the step.
            by: The reviewer's name, for the log.
            note: The reason, which every later attempt receives in its hint, after the earlier
                notes. The newest note wins a contradiction.
            blame: The earlier step whose output is wrong. It runs again with the note, which is
                then required, and uses no retry. It may belong to a parent of the waiting run.
            remove_notes: The texts of earlier notes that no longer apply. See `ReviewItem.notes`.
            wait_id: The id of the wait that was reviewed, from `RunResult.waits` or `WaitView.id`,
                or "" for the current wait. With an id, the wait may belong to a child run.

        Raises:
            WaitEnded: The step is not waiting, or the wait was already decided.
            AgentRaftError: `blame` is not an earlier step.
        """
        decision = Decision(
            run_id, wait_id, "reject", by=by, note=note, blame=blame, remove_notes=remove_notes
        )
        await self._decide_step(step, decision)

    async def answer(
        self,
        run_id: str,
        answer: str | int,
        *,
        question: str = "",
        effects: Sequence[str] = (),
        result: str | int | None = None,
        by: str = "",
    ) -> None:
        """Answer a question (`StepContext.ask`) from a run or one of its child runs.

        Only the first answer counts.

        Args:
            run_id: The id of the run.
            answer: The answer. Only the lost result of an effect without a return type may be
                an `int`, because digits in a string stay text there.
            question: The text or id of the question, if there are several.
            effects: For the answers "same" and "undone", the ids of the `WaitView.effects` that
                they are about. They are required if the question lists several effects.
            result: The result of the effect, if the answer is "yes" to an unknown outcome. Encode
                other types than `str` as JSON. If omitted, the run asks for the result.
            by: The name to record in the log.

        Raises:
            WaitEnded: The question is not open, or was already answered.
            AgentRaftError: `answer` is not one of its options.
        """

        async def send(client: _Client) -> None:
            wait = await client.question(run_id, question)
            given = ... if result is None else result
            await client.decide(
                Decision(
                    wait.run_id, wait.id, "answer", answer, effects=effects, result=given, by=by
                )
            )

        await self._send(run_id, send)

    async def release(self, run_id: str, *, by: str = "") -> None:
        """Release the entities that a run is waiting for because of another run's unknown effect.

        Call this once the outside service shows the effect's final state. All runs that wait for
        these entities then check their rules and continue. If the other run asks whether its
        effect has happened, the answer releases the entities too.

        Args:
            run_id: The id of the waiting run.
            by: The name to record in the logs of the runs that continue.

        Raises:
            WaitEnded: The run is not waiting for an unknown effect.
        """

        async def send(client: _Client) -> None:
            waits = [wait for wait in await client.waits(run_id) if wait.about == "entity"]
            if not waits:
                raise WaitEnded(
                    f"run {run_id} is not waiting for the unknown effect of another run. Pass the "
                    "id of a run that waits for an entity.",
                    run_id=run_id,
                )
            for wait in waits:
                with contextlib.suppress(WaitEnded):  # The previous answer has woken its run.
                    await client.decide(Decision(wait.run_id, wait.id, "release", by=by))

        await self._send(run_id, send)
