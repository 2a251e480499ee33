"""The failures of a step's calls, and the calls that a retry must therefore repeat."""

from typing import NamedTuple

from agentraft_ray._core.protocol.state.journal import WHOLE_STEP
from agentraft_ray._core.worker.journal.failures import cause_ids, explicit_causes
from agentraft_ray._util.outages import Outage, outage_of


class _Failure(NamedTuple):
    path: bytes
    error: BaseException | None  # None for a cancelled call
    outage: Outage | None = None
    # The paths of the inner calls that caused the failure. A replay does not make those calls.
    inner_paths: tuple[bytes, ...] = ()
    reply: bytes | None = None  # The model's reply after which the call's own code has raised.


class CallFailures:
    """The failed and cancelled calls of one execution, from which its own error is explained."""

    __slots__ = ("_blames_results", "_failures", "_handled")

    def __init__(self) -> None:
        self._failures: list[_Failure] = []  # in the order in which step code received them
        self._handled = 0  # the number of those failures that step code has handled
        self._blames_results = False

    def note_call(self) -> None:
        """Mark all failures so far as handled, because step code is making another call."""
        self._handled = len(self._failures)

    def note_failure(
        self,
        path: bytes,
        error: BaseException,
        outage: Outage | None,
        inner_paths: tuple[bytes, ...] = (),
        reply: bytes | None = None,
    ) -> None:
        """Record that step code receives `error` from the call at `path`."""
        self._failures.append(_Failure(path, error, outage, inner_paths, reply))

    def note_cancellation(self, path: bytes) -> None:
        """Record that step code has cancelled the call at `path`."""
        self._failures.append(_Failure(path, None))

    def reply_before(self, error: BaseException, latest: bytes | None) -> bytes | None:
        """Return the reply that the code behind `error` may have failed to parse, or `latest`."""
        causes = set(map(id, explicit_causes(error)))
        # The innermost call fails first. Parallel calls may have ended since.
        replies = (failure.reply for failure in self._failures if id(failure.error) in causes)
        return next(replies, latest)

    @property
    def failed_paths(self) -> list[bytes]:
        """The paths of the calls that have failed or were cancelled."""
        return [failure.path for failure in self._failures if failure.path]

    def blame_results(self) -> None:
        """Mark the step's call results as the cause of its failure, so a retry discards them."""
        self._blames_results = True

    def causes_of(self, error: BaseException, *, is_outage: bool) -> tuple[bytes, ...]:
        """Return the paths of the calls that the step must repeat after it raised `error`.

        A failed call is included if its exception is a cause of `error`, or if the step has made no
        call since. If `is_outage` is set, only calls that hit an outage or timed out are included.
        Calls that were cancelled after such a failure are included too. After `blame_results`, the
        paths include `WHOLE_STEP`.
        """
        chain = cause_ids(error)
        paths: list[bytes] = []
        for index, failure in enumerate(self._failures):
            is_suspect = index >= self._handled or id(failure.error) in chain
            has_timed_out = failure.error is None and isinstance(error, TimeoutError)
            if failure.path and (
                (is_suspect and (failure.outage is not None or has_timed_out or not is_outage))
                or (paths and failure.error is None)
            ):
                paths += (*failure.inner_paths, failure.path)
        if self._blames_results and not is_outage:
            paths.append(WHOLE_STEP)
        return tuple(dict.fromkeys(paths))

    def inner_causes_of(self, error: BaseException, path: bytes) -> tuple[bytes, ...]:
        """Return the paths of the calls inside `path` that caused `error`.

        Calls that were cancelled after such a failure, or by a timeout, are included too.
        """
        chain = cause_ids(error)
        paths: list[bytes] = []
        for index, failure in enumerate(self._failures):
            has_timed_out = index >= self._handled and isinstance(error, TimeoutError)
            if failure.path.startswith(path) and (
                id(failure.error) in chain or ((paths or has_timed_out) and failure.error is None)
            ):
                paths += (*failure.inner_paths, failure.path)
        return tuple(dict.fromkeys(paths))

    def outage_in(self, error: BaseException, *, is_model_call: bool = False) -> Outage | None:
        """Return the outage that caused `error`, or None. A replayed error uses its record."""
        chain = (
            cause_ids(error) if self._failures and not isinstance(error, BaseExceptionGroup) else ()
        )
        known = next(
            (failure for failure in reversed(self._failures) if id(failure.error) in chain), None
        )
        if known is not None:
            return known.outage
        # The error of an unknown effect can look like an outage, but waiting does not resolve it.
        ignored = {id(failure.error) for failure in self._failures if failure.outage is None}
        return outage_of(error, is_model_call=is_model_call, ignored=ignored)
