"""The candidates of a vote that waits for a reviewer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from agentraft_ray._protocol.state import RunState
from agentraft_ray._protocol.votes import Candidate, Poll
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._values.codec import decode_output
from agentraft_ray.errors import AgentRaftError, LogCorrupted

_ID_CHARS = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateView:
    """One distinct answer of a vote.

    Attributes:
        id: The start of the output's hex digest. Pass it to `pick`.
        output: The output of one of the voters, as plain data.
        voters: The voters of all stages that gave this answer.
        is_usable: False if the vote's key returned None for the output.
        finding: A verifier's reason for not passing the output, or "". Candidates that won no
            stage have not been verified.
    """

    id: str
    output: Any
    voters: tuple[str, ...]
    is_usable: bool
    finding: str


async def candidate_views(logs: RunLogs, state: RunState, step: str) -> list[CandidateView]:
    """Return the candidates of a waiting step, the most promising first."""
    poll, views = _waiting_poll(state, step), []
    for candidate in poll.candidates():
        data = candidate.output.data or await logs.blob(state.run_id, candidate.output.digest)
        if data is None:
            raise LogCorrupted(f"run {state.run_id}: a candidate of step {step!r} is missing")
        views.append(
            CandidateView(
                id=_id_of(candidate),
                output=decode_output(data),
                voters=tuple(record.name for record in poll.supporters(candidate)),
                is_usable=candidate.first.key is not None,
                finding=candidate.finding,
            )
        )
    return views


def candidate_digest(state: RunState, step: str, candidate_id: str) -> bytes:
    """Return the digest of the candidate with this id, or raise AgentRaftError."""
    poll = _waiting_poll(state, step)
    found = [digest for digest, item in poll.outputs.items() if _id_of(item) == candidate_id]
    if len(found) != 1:
        raise AgentRaftError(
            f"run {state.run_id}: the candidate must be one of "
            f"{', '.join(map(_id_of, poll.candidates()))}, got {candidate_id!r:.100}."
        )
    return found[0]


def _id_of(candidate: Candidate) -> str:
    return candidate.output.digest.hex()[:_ID_CHARS]


def _waiting_poll(state: RunState, step: str) -> Poll:
    index = state.plan.require_index(step, state.run_id)
    proposal = state.proposed.get(index)
    if proposal is None or proposal.certificate is None or index not in state.polls:
        raise AgentRaftError(
            f"run {state.run_id}: step {step!r} has no candidates that wait for review. Check the "
            "run's status first.",
            step=step,
        )
    return state.polls[index]
