"""Authentication with scoped bearer tokens, and the rules for who may approve.

Only the digests of tokens are stored, so reading the tokens file does not reveal them.

With several reviewers, equal values agree, such as `12.5` and `12.50`, and only a reviewer's latest
decision counts. The item shows who has decided what (`proposed`), and the log records each name. An
edit returns to the inbox for these approvals. To send a run back, a token must have access to the
pipeline of the blamed step.

Undone effects need all reviewers too, so such a server rejects `undone` in a retry or fork.
Corrections of results would bypass the reviewers, so an audit there offers only right, wrong and
unsure.

The rules of a child run's own pipeline also apply to its effects: to `undone` in a retry or fork,
to the answers `undone` and `same`, and to the answer whether an effect has happened.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args

from agentraft_ray._core.log.listed_effects import read_listed
from agentraft_ray._core.protocol.data.calls import ListedEffect, Question
from agentraft_ray._core.protocol.data.command_types import Answer, Deny, Edit, Pick
from agentraft_ray._core.protocol.data.messages import SendBack
from agentraft_ray._core.protocol.data.values import EffectRef
from agentraft_ray._core.protocol.state.effect_answers import answers_to, select_effects, undoing
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.import_paths import import_object
from agentraft_ray._values.codec import decode_output
from agentraft_ray.client import Client, Decision
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.serve._schemas import Refusal

Scope = Literal["read", "submit", "operate", "overrule"]
SCOPES: tuple[Scope, ...] = get_args(Scope)

_NAME = re.compile(r"[A-Za-z0-9._@+-]{1,128}")
_DIGEST = re.compile(r"(?:sha256:)?([0-9a-f]{64})")
_TOKEN_BYTES = 32


@dataclass(frozen=True, slots=True)
class Principal:
    """An authenticated client and its permissions.

    Attributes:
        name: The name of the token or user.
        scopes: "read" allows reading runs, "submit" allows starting them, and "operate" allows
            deciding, cancelling and forking them. Accepting an output that has not passed
            verification also requires "overrule".
        pipelines: The pipelines whose runs the client may start and operate. Empty means all.
    """

    name: str
    scopes: frozenset[Scope]
    pipelines: frozenset[str] = frozenset()

    def with_name(self, name: str) -> Principal | None:
        """Return a copy of this principal with the user name `name`, or None if it is invalid.

        The name is converted to lower case, so that ANN and ann count as the same reviewer.
        """
        return replace(self, name=name.lower()) if _NAME.fullmatch(name) else None

    def may_use(self, pipeline: str) -> bool:
        """Return True if the client may start and operate runs of a pipeline."""
        return not self.pipelines or pipeline in self.pipelines


VISITOR = Principal("visitor", frozenset())
"""The principal for requests for the monitor's static files, which need no token."""


class Tokens:
    """The access tokens that a server accepts."""

    def __init__(self, known: Iterable[tuple[bytes, Principal]]) -> None:
        self._known = tuple(known)

    def __len__(self) -> int:
        return len(self._known)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the tokens."""
        return tuple(principal.name for _, principal in self._known)

    def find(self, presented: str) -> Principal | None:
        """Return the principal of a token, or None. The comparison takes constant time."""
        asked = hashlib.sha256(presented.encode("utf-8", "surrogateescape")).digest()
        found: Principal | None = None
        for digest, principal in self._known:
            if hmac.compare_digest(digest, asked):
                found = principal
        return found


def read_tokens(text: str, where: str) -> Tokens:
    """Parse the contents of a tokens file.

    Each line is ``NAME SCOPES SHA256 [PIPELINES]``, with comma-separated scopes and pipelines.
    ``#`` starts a comment. Raises InvalidConfig if a line is invalid or there are no tokens.
    """
    known: list[tuple[bytes, Principal]] = []
    for number, line in enumerate(text.splitlines(), 1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue
        name, scopes, digest, pipelines = (
            (*fields, "")[:4] if len(fields) in {3, 4} else ("", "", "", "")
        )
        wanted = frozenset(scope for scope in SCOPES if scope in scopes.split(","))
        match = _DIGEST.fullmatch(digest)
        if match is None or not _NAME.fullmatch(name) or len(wanted) != len(set(scopes.split(","))):
            raise InvalidConfig(
                f"{where}, line {number}: each line must have the form NAME SCOPES SHA256 "
                f"[PIPELINES], with scopes from {', '.join(SCOPES)}. Create a token and its line "
                "with `agentraft serve --new-token NAME`."
            )
        known.append(
            (
                bytes.fromhex(match[1]),
                Principal(name, wanted, frozenset(pipelines.split(",")) - {""}),
            )
        )
    if not known:
        raise InvalidConfig(
            f"{where} contains no tokens. Create one with `agentraft serve --new-token NAME`."
        )
    return Tokens(known)


def new_token(name: str, scopes: Iterable[str] = SCOPES) -> tuple[str, str]:
    """Generate a token, and return the secret and its line for the tokens file.

    Raises InvalidConfig if the name or a scope is invalid.
    """
    wanted = list(scopes)
    if not _NAME.fullmatch(name) or not wanted or set(wanted) - set(SCOPES):
        raise InvalidConfig(
            "A token must have a name of 1 to 128 characters from A-Z a-z 0-9 . _ @ + -, and "
            f"scopes from {', '.join(SCOPES)}."
        )
    secret = "art_" + secrets.token_urlsafe(_TOKEN_BYTES)
    return secret, f"{name} {','.join(wanted)} sha256:{hashlib.sha256(secret.encode()).hexdigest()}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Approval:
    """An approval request, as passed to the function in the `approvers` setting.

    Attributes:
        by: The name of the reviewer.
        run_id: The id of the run.
        pipeline: The name of the pipeline.
        step: The name of the step.
        output: The output as plain data, None for the start of a step, or
            ``{"question": ..., "answer": ...}`` for the answer to a question.
    """

    by: str
    run_id: str
    pipeline: str
    step: str
    output: Any


class Approvers:
    """The rule for how many reviewers must approve.

    Args:
        rule: A number, or the import path
            ``module:function`` of a function that takes an `Approval` and returns the number. The
            function may raise PermissionError to reject the reviewer.

    Raises:
        InvalidConfig: The rule is neither a positive integer nor a function.
    """

    def __init__(self, rule: int | str) -> None:
        self._rule: Callable[[Approval], int] | int = (
            rule if isinstance(rule, int) else import_object(rule)
        )
        if not callable(self._rule) and (not isinstance(self._rule, int) or self._rule < 1):
            raise InvalidConfig(
                "approvers must be a positive integer or the import path of a function, got "
                f"{rule!r}."
            )

    @property
    def is_default(self) -> bool:
        """Whether any one reviewer may decide."""
        return self._rule == 1

    async def count_required(self, approval: Approval) -> int:
        """Return the number of reviewers required. Raises Refusal if this reviewer is rejected."""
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
                f"The approvers function must return a positive integer, got {needed!r:.100}."
            )
        return needed


async def authorize(
    client: Client, approvers: Approvers, principal: Principal, decision: Decision, command_id: str
) -> tuple[Decision, int]:
    """Return a client's decision with its author, and the number of reviewers who must agree.

    Permissions are checked against the waiting run, so its parent run grants no extra access, and
    against the runs of the effects that an answer can repeat.
    Raises Refusal and the errors of `Client.decide`.
    """
    run = await RunDecisions.read(client.logs, decision.run_id)
    state = run.state
    needed = 1
    check_pipeline_access(principal, state.plan.spec.name)
    decision = replace(decision, by=principal.name)
    command = None if run.has(command_id) else await run.command(decision)
    if isinstance(command, SendBack):
        blamed = await client.logs.first_record(command.rejection.run)
        check_pipeline_access(principal, blamed.plan.name)
    elif command is not None and not isinstance(command, Deny):
        wait = run.wait(decision.wait_id)
        output = None
        if wait.about == "result":
            check_may_correct(approvers, principal)
        elif await run.describe_override(command):
            check_scope(principal, "overrule")
        # The rule must see an edit in its final form, which only the run's owner can compute.
        if isinstance(command, Edit) and not approvers.is_default:
            decision = replace(decision, needs_approval=True)
        if wait.about == "output":
            picked = None
            if isinstance(command, Pick):
                picked = state.poll(wait.step).find(command.candidate)
            payload = (picked or state.proposed[wait.step]).output
            output = decode_output(
                await payload_data(client.logs, state.run_id, payload, wait.position)
            )
        elif wait.about in ("question", "entity"):
            answer = command.text if isinstance(command, Answer) else command.kind
            output = {"question": wait.question.text, "answer": answer}
            if isinstance(command, Answer) and command.result:
                output["result"] = command.result
        steps = [(state.run_id, state.plan.spec.name, state.plan.name(wait.step))]
        has_rules = principal.pipelines or not approvers.is_default
        if has_rules and wait.about == "question" and isinstance(command, Answer):
            steps += await _find_affected_steps(
                client, principal, state.plan.spec.name, wait.question, command
            )
        for run_id, pipeline, step in dict.fromkeys(steps):
            approval = Approval(
                by=principal.name, run_id=run_id, pipeline=pipeline, step=step, output=output
            )
            needed = max(needed, await approvers.count_required(approval))
    return decision, 1 if decision.needs_approval else needed


def check_may_correct(approvers: Approvers, principal: Principal) -> None:
    """Raise Refusal unless a client may replace a result, which no verifier checks."""
    check_scope(principal, "overrule")
    if not approvers.is_default:
        raise Refusal(403, "not-allowed", "A correction would bypass the server's approvers rule.")


async def check_may_mark_undone(
    client: Client, approvers: Approvers, principal: Principal, run_id: str, names: Sequence[str]
) -> None:
    """Raise Refusal unless a client may mark these effects as undone, which lets them run again."""
    if not names:
        return
    if not approvers.is_default:
        raise Refusal(
            403,
            "not-allowed",
            "Marking effects as undone would bypass the server's approvers rule.",
        )
    if principal.pipelines:
        listed = await read_listed(client.logs, await client.logs.fold(run_id))
        _check_expired_children(principal, select_effects(listed, names))
        for answer in undoing(select_effects(listed, names)):
            await _authorize_effect(client, principal, answer.effect)


async def _find_affected_steps(
    client: Client, principal: Principal, own: str, question: Question, answer: Answer
) -> list[tuple[str, str, str]]:
    """Return the run, pipeline and step of each effect that an answer can repeat or replace.

    Effects of the pipeline `own` are left out. Raises Refusal if the client lacks another one.
    """
    if answer.text == "undone":
        _check_expired_children(principal, select_effects(question.effects, answer.effects))
    answers = answers_to(question, answer.text, answer.effects)
    effects = [it.effect for it in answers if it.kind in ("same", "undone")]
    if question.unknown_effect is not None:
        effects.append(question.unknown_effect)
    steps = [(it.run_id, await _authorize_effect(client, principal, it), it.step) for it in effects]
    return [(run_id, pipeline, step) for run_id, pipeline, step in steps if pipeline != own]


def _check_expired_children(principal: Principal, effects: Iterable[ListedEffect]) -> None:
    """Raise Refusal if a restricted token means a child run whose log has expired."""
    if principal.pipelines and any(effect.kind == "child" for effect in effects):
        raise Refusal(
            403,
            "pipeline",
            "The pipelines of an expired child run are unknown, so only a token for all pipelines "
            "may mark it as undone.",
        )


async def _authorize_effect(client: Client, principal: Principal, effect: EffectRef) -> str:
    """Return the pipeline that has started an effect, or raise Refusal if the client lacks it.

    A run also lists the effects of its descendants, and may ask about those of its ancestors.
    """
    pipeline = (await client.logs.first_record(effect.run_id)).plan.name
    check_pipeline_access(principal, pipeline)
    return pipeline


async def decide(
    client: Client, approvers: Approvers, principal: Principal, decision: Decision, command_id: str
) -> int:
    """Authorize and record a decision, and return the number of missing approvals."""
    decision, reviewers = await authorize(client, approvers, principal, decision, command_id)
    return await client.decide(decision, command_id=command_id, reviewers=reviewers)


def check_scope(principal: Principal, scope: Scope) -> None:
    """Raise Refusal if the client's token lacks a scope."""
    if scope not in principal.scopes:
        raise Refusal(
            403,
            "scope",
            f"This request requires the scope {scope!r}, but token {principal.name!r} "
            f"has only: {', '.join(sorted(principal.scopes))}",
        )


def check_pipeline_access(principal: Principal, pipeline: str) -> None:
    """Raise Refusal if the client's token is restricted to other pipelines."""
    if not principal.may_use(pipeline):
        raise Refusal(
            403,
            "pipeline",
            f"token {principal.name!r} is restricted to the pipelines "
            f"{', '.join(sorted(principal.pipelines))}, got {pipeline!r:.200}.",
        )
