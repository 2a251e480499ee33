"""Scopes, which give each call of a step the same path in every execution and replay."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

from agentraft_ray._core.protocol.state.journal import SEGMENT_BYTES
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import Cost

_counting = threading.RLock()  # a step may call from several threads


class Scope:
    """A node in the tree of a step's calls: the step, a call, or a group of calls.

    Attributes:
        path: The identity of this node.
        ancestors: The enclosing nodes, innermost first.
        effect_id: The id of the effect that this call has started, or b"".
        has_failed: Whether this call was cancelled or has raised, so that its caller has moved on.
        is_effect: Whether this is an effect in flight.
        is_guarded: Whether this is an effect that has a guard.
        is_in_guard: Whether this is one check of a guard, or part of one. Such calls are recorded,
            but never replayed.
        is_pinned: Whether this node was in progress while an effect ran, so that `Journal.rewind`
            keeps its outcome.
        is_sequential: Whether this call's function has made its own calls one at a time, without
            cancelling any.
        is_generated: Whether this node is a model call, contains one, or has spent tokens.
        cost: The usage of this call, excluding the traced calls inside it, or None if this node is
            not in the trace.
        node: See `CallDetails.node`. An adapter sets it, and inner scopes inherit it.
        reply: The encoded text of the latest model call inside this node, or None.
    """

    __slots__ = (
        "_counts",
        "_is_call",
        "_key",
        "_open_calls",
        "_ordinal",
        "ancestors",
        "cost",
        "effect_id",
        "has_failed",
        "is_effect",
        "is_generated",
        "is_guarded",
        "is_in_guard",
        "is_pinned",
        "is_sequential",
        "node",
        "path",
        "reply",
    )

    def __init__(self, path: bytes = b"", parent: Scope | None = None) -> None:
        self.path = path
        self.ancestors: tuple[Scope, ...] = () if parent is None else (parent, *parent.ancestors)
        self.effect_id = b""
        self.has_failed = False
        self.is_effect = False
        self.is_guarded = False
        self.is_in_guard: bool = parent is not None and parent.is_in_guard
        self.is_pinned = False
        self.is_sequential = True
        self._is_call = False
        self._open_calls = 0
        self.is_generated = False
        self.cost: Cost | None = None
        self.node: str = "" if parent is None else parent.node
        self.reply: bytes | None = None
        self._key = b""
        self._ordinal = 0
        self._counts: dict[bytes, int] = {}

    def child(self, *identity: bytes) -> Scope:
        """Create the next child scope. Children with equal identities are numbered in order."""
        key = digest_of_parts(*identity)
        with _counting:
            child = Scope(self._path_of(key), self)
            child._key = key
            child._ordinal = self._counts.get(key, 0)
            self._counts[key] = child._ordinal + 1
        return child

    def equal_paths(self) -> Iterator[bytes]:
        """Yield the paths of the earlier siblings that have the same identity."""
        prefix = self.path[:-SEGMENT_BYTES]
        return (prefix + _segment(self._key, ordinal) for ordinal in range(self._ordinal))

    def next_path(self, *identity: bytes) -> bytes:
        """Return the path that the next child with this identity will have."""
        return self._path_of(digest_of_parts(*identity))

    def restart(self) -> None:
        """Reset the numbering of child scopes before this call's function runs again."""
        self._counts.clear()

    @contextmanager
    def track_overlap(self, current: Scope | None) -> Iterator[None]:
        """Count this call as in progress inside the call around `current`, to detect overlaps."""
        self._is_call = True
        # An agent's parallel tools and nodes have scopes of their own, which are not calls.
        enclosing = current.with_ancestors() if current else ()
        callers = (
            scope for scope in enclosing if scope._is_call and scope.is_in_guard == self.is_in_guard
        )
        caller = next(callers, None)
        # A child run inherits its parent's context variables, so `caller` may belong to another
        # run.
        if caller is None or caller not in self.ancestors:
            yield
            return
        with _counting:
            caller._open_calls += 1
            caller.is_sequential &= caller._open_calls == 1
        try:
            yield
        except asyncio.CancelledError:
            caller.is_sequential = False
            raise
        finally:
            with _counting:
                caller._open_calls -= 1

    def mark_generated(self) -> None:
        """Mark this node and its ancestors as containing model-generated content."""
        for scope in self.with_ancestors():
            # A guard's model does not contribute to the result of the effect.
            scope.is_generated |= scope.is_in_guard == self.is_in_guard

    def charge(self, cost: Cost) -> None:
        """Add `cost` to the innermost enclosing call that appears in the step's trace."""
        if cost.tokens:
            self.mark_generated()
        with _counting:
            for scope in self.with_ancestors():
                if scope.cost is not None:
                    scope.cost += msgspec.structs.replace(cost, seconds=0.0)
                    return

    @property
    def is_in_effect(self) -> bool:
        """Whether this node is an effect in flight, or part of one."""
        return any(scope.is_effect for scope in self.with_ancestors())

    @property
    def is_orphaned(self) -> bool:
        """Whether a call around this node has failed. A thread outlives such a call."""
        return any(outer.has_failed for outer in self.ancestors)

    def enclosing_effect(self) -> bytes:
        """Return the id of the effect whose function makes this call, or b""."""
        for outer in self.ancestors:
            if outer.effect_id:
                return outer.effect_id
        return b""

    def with_ancestors(self) -> tuple[Scope, ...]:
        """Return this scope and then its ancestors."""
        return self, *self.ancestors

    def _path_of(self, key: bytes) -> bytes:
        return self.path + _segment(key, self._counts.get(key, 0))


def _segment(key: bytes, ordinal: int) -> bytes:
    return digest_of_parts(key, b"%d" % ordinal)[:SEGMENT_BYTES]


current_scope: ContextVar[Scope | None] = ContextVar("agentraft_scope", default=None)
"""The call whose function is running, or None in the code of the step itself."""

agent_step: ContextVar[StepContext | None] = ContextVar("agentraft_agent_step", default=None)
"""The step whose agent is running.

`recorded` sets it. A child run clears it, so that its steps do not act as their parent.
"""
