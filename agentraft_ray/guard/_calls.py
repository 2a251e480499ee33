"""Queries of a rule about the earlier calls of its step."""

import contextlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agentraft_ray._values.annotations import complete_classes
from agentraft_ray._values.comparison import UNKNOWN, comparison_digest
from agentraft_ray.trace import TracedCall


@dataclass(frozen=True, slots=True)
class CallQuery:
    """A search for the successful calls of the tool `name` that had these `arguments`."""

    name: str | None
    arguments: Mapping[str, Any]
    defaults: Callable[[], Mapping[str, Any]]

    def matches(self, key: bytes, digests: Mapping[str, bytes]) -> bool:
        """Return True if these digests match. Raise ValueError if that cannot be determined."""
        unknown = []
        for name, value in self.arguments.items():
            found = digests[name] if name in digests else comparison_digest(key, None)
            wanted = comparison_digest(key, value)
            if UNKNOWN in (found, wanted):
                unknown.append(name)
            elif found != wanted:
                return False
        if unknown:
            raise ValueError(
                f"the arguments {unknown} of an earlier call of {self.name} cannot be compared, "
                "because they are not data or were not recorded"
            )
        return True

    def among(
        self, calls: Iterable[TracedCall], hidden: Iterable[str] = ()
    ) -> Iterator[TracedCall]:
        """Yield the matches among calls without digests, whose `hidden` arguments are masked."""
        for call in calls:
            if call.name == self.name and call.status == "succeeded" and not call.is_repeat:
                given = {**self.defaults(), **call.arguments}
                digests = {
                    name: comparison_digest(b"", _convert_argument(given.get(name), type(value)))
                    for name, value in self.arguments.items()
                }
                if self.matches(b"", digests | dict.fromkeys(hidden, UNKNOWN)):
                    yield call


def _convert_argument(value: Any, kind: type) -> Any:
    """Return an argument that a model wrote as an instance of `kind`, if it is valid as one."""
    if type(value) is not kind:
        from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415 - slow to import

        complete_classes(kind)
        with contextlib.suppress(ValueError, PydanticUserError):
            return TypeAdapter(kind).validate_python(value)
    return value


class IndexedCalls(Sequence[TracedCall]):
    """A trace that can select calls without decoding the others."""

    @abstractmethod
    def matching(self, query: CallQuery) -> Iterator[TracedCall]:
        """Yield the calls that match a query, latest first."""

    @abstractmethod
    def with_human_text(self) -> Iterable[TracedCall]:
        """Return the calls that may contain text with the origin "human", oldest first."""
