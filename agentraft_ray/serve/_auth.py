"""Authentication and authorization: bearer tokens with scopes, and the rule for who may approve
what.

Only the digests of tokens are kept, so a reader of the file cannot use them.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

from agentraft_ray._blocking import user_threads
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray.client import Client
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve._schemas import Refusal

__all__ = [
    "SCOPES",
    "VISITOR",
    "Approval",
    "Approvers",
    "Principal",
    "Scope",
    "Tokens",
    "answer",
    "approve",
    "new_token",
    "read_tokens",
    "refuse_pipeline",
]

Scope = Literal["read", "submit", "operate"]
SCOPES: tuple[Scope, ...] = get_args(Scope)

_NAME = re.compile(r"[A-Za-z0-9._@+-]{1,128}")
_DIGEST = re.compile(r"(?:sha256:)?([0-9a-f]{64})")
_TOKEN_BYTES = 32


@dataclass(frozen=True, slots=True)
class Principal:
    """A client and its permissions: read = read runs, submit = start them, operate = approve, deny,
    cancel and fork them.

    `pipelines` = those whose runs it may start and decide about; none of them means all.
    """

    name: str
    scopes: frozenset[Scope]
    pipelines: frozenset[str] = frozenset()

    def named(self, name: str) -> Principal | None:
        """The person of that name, with the same rights; None for what is no name.

        In lower case: where people sign in as ANN as well as ann, they are still one person.
        """
        return replace(self, name=name.lower()) if _NAME.fullmatch(name) else None

    def may_use(self, pipeline: str) -> bool:
        """Whether he may start runs of a pipeline, and decide about them."""
        return not self.pipelines or pipeline in self.pipelines


VISITOR = Principal("visitor", frozenset())
"""Who asks for a page, which takes no scope."""


class Tokens:
    """The tokens of a server."""

    def __init__(self, known: Iterable[tuple[bytes, Principal]]) -> None:
        self._known = tuple(known)

    def __len__(self) -> int:
        return len(self._known)

    @property
    def names(self) -> tuple[str, ...]:
        """Whose they are."""
        return tuple(principal.name for _, principal in self._known)

    def find(self, presented: str) -> Principal | None:
        """Whose token that is. Takes as long for a wrong one as for any right one."""
        asked = hashlib.sha256(presented.encode("utf-8", "surrogateescape")).digest()
        found: Principal | None = None
        for digest, principal in self._known:
            if hmac.compare_digest(digest, asked):
                found = principal
        return found


def read_tokens(text: str, where: str) -> Tokens:
    """Tokens from lines of
    ``NAME SCOPES SHA256 [PIPELINES]`` (scopes and pipelines with commas between); ``#`` begins a
    comment.

    Raises InvalidConfig.
    """
    known: list[tuple[bytes, Principal]] = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        name, scopes, digest, pipelines = (
            (*words, "")[:4] if len(words) in {3, 4} else ("", "", "", "")
        )
        wanted = frozenset(scope for scope in SCOPES if scope in scopes.split(","))
        match = _DIGEST.fullmatch(digest)
        if match is None or not _NAME.fullmatch(name) or len(wanted) != len(set(scopes.split(","))):
            raise InvalidConfig(
                f"{where}, line {number}: a token is NAME SCOPES SHA256 [PIPELINES], with scopes "
                f"of {', '.join(SCOPES)}"
            )
        known.append(
            (
                bytes.fromhex(match[1]),
                Principal(name, wanted, frozenset(pipelines.split(",")) - {""}),
            )
        )
    if not known:
        raise InvalidConfig(f"{where} holds no token; `agentraft serve --new-token NAME` makes one")
    return Tokens(known)


def new_token(name: str, scopes: Iterable[str] = SCOPES) -> tuple[str, str]:
    """A new secret, and the line for the file of tokens that makes it known. Raises InvalidConfig
    for a name or scope that cannot be.
    """
    wanted = list(scopes)
    if not _NAME.fullmatch(name) or not wanted or set(wanted) - set(SCOPES):
        raise InvalidConfig(
            "a token has a name of 1 to 128 of A-Z a-z 0-9 . _ @ + - and scopes of "
            f"{', '.join(SCOPES)}"
        )
    secret = "art_" + secrets.token_urlsafe(_TOKEN_BYTES)
    return secret, f"{name} {','.join(wanted)} sha256:{hashlib.sha256(secret.encode()).hexdigest()}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Approval:
    """An approval as the function of `approvers` sees it. `by` = who asks; `output` = plain data,
    None for a step that asks to run, and ``{"question": ..., "answer": ...}`` for an answer to a
    question of a step.
    """

    by: str
    run_id: str
    pipeline: str
    step: str
    output: Any


class Approvers:
    """`rule` = how many people must approve, or
    ``module:function``, which is called with the `Approval` and returns that number, or raises
    PermissionError with the reason why this person may not. Raises InvalidConfig.
    """

    def __init__(self, rule: int | str) -> None:
        self._rule: Callable[[Approval], int] | int = (
            rule if isinstance(rule, int) else import_object(rule)
        )
        if not callable(self._rule) and (not isinstance(self._rule, int) or self._rule < 1):
            raise InvalidConfig(
                f"approvers={rule!r} is neither a number of people nor a function that returns one"
            )

    async def needed(self, approval: Approval) -> int:
        """How many people must approve this. Raises Refusal."""
        if not callable(self._rule):
            return self._rule
        try:
            needed = await user_threads.run(self._rule, approval)
        except PermissionError as error:
            raise Refusal(
                403, "not-allowed", str(error) or f"{approval.by} may not approve this"
            ) from None
        if not isinstance(needed, int) or needed < 1:
            raise InvalidConfig(
                f"the function of approvers returned {needed!r:.100}; it returns how many people "
                "must approve"
            )
        return needed


async def approve(
    client: Client,
    approvers: Approvers,
    run_id: str,
    step: str,
    *,
    by: str,
    note: str,
    digest: str,
    command_id: str,
) -> int:
    """Approve what waits at a step, as soon as enough people have; how many are missing. Raises
    Refusal, and as `Client.approve` does.
    """
    # And only about this one the rule is asked.
    output, about = await client.awaited(run_id, step, digest)
    pipeline = (await client.summary(run_id)).pipeline
    needed = await approvers.needed(
        Approval(by=by, run_id=run_id, pipeline=pipeline, step=step, output=output)
    )
    if needed > 1:
        people = await client.endorse(
            run_id,
            step,
            by=by,
            note=note,
            digest=about,
            command_id=command_id and f"{command_id}-endorse",
        )
        missing = needed - len({person.casefold() for person in people})
        if missing > 0:
            return missing
    await client.approve(run_id, step, by=by, note=note, digest=about, command_id=command_id)
    return 0


async def answer(
    client: Client,
    approvers: Approvers,
    run_id: str,
    said: str,
    *,
    question: str,
    who: Principal,
    command_id: str,
) -> int:
    """Answer a question of a run or of its child runs once enough humans give the same answer.
    Return how many are still missing.

    The rules are those of the run that asks, so answering through a parent allows nothing that
    answering the child would not. Raises as `approve` does.
    """
    if await client.has_command(run_id, command_id):
        return 0
    asked = await client.question(run_id, question)
    pipeline = (await client.summary(asked.run_id)).pipeline
    refuse_pipeline(who, pipeline)
    output = {"question": asked.question, "answer": said}
    needed = await approvers.needed(
        Approval(
            by=who.name, run_id=asked.run_id, pipeline=pipeline, step=asked.step, output=output
        )
    )
    if needed > 1:
        endorsement = command_id and f"{command_id}-endorse"
        people = await client.endorse_answer(
            asked.run_id, said, question=asked.digest, by=who.name, command_id=endorsement
        )
        missing = needed - len({person.casefold() for person in people})
        if missing > 0:
            return missing
    await client.answer_exactly(run_id, asked, said, by=who.name, command_id=command_id)
    return 0


def refuse_pipeline(who: Principal, pipeline: str) -> None:
    """Raise Refusal if the client's token is restricted to other pipelines."""
    if not who.may_use(pipeline):
        raise Refusal(
            403,
            "pipeline",
            f"token {who.name!r} is for runs of {', '.join(sorted(who.pipelines))}, not of "
            f"{pipeline!r:.200}",
        )
