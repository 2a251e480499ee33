"""The interface between faults and the engine that injects them."""

import copy
import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from random import Random
from typing import Any, Final, Literal, get_args

from agentraft_ray.evaluation._faults.parts import fields_of
from agentraft_ray.taxonomy import ErrorType

FaultSite = Literal[
    "step_output",
    "model_response",
    "tool_result",
    "effect_arguments",
    "effect",
    "infrastructure",
    "all_voters",
]
"""A place where a fault can be injected.

At an "effect", the changed arguments are those of an extra call that follows the right one.
In a vote, "step_output" is the first voter's output, and "all_voters" is that of every voter.
"""

Disruption = Literal[
    "tool_error", "tool_timeout", "rate_limit", "outage", "killed_worker", "omission"
]
"""A failure that the engine causes instead of changing a value."""


class _Marker(enum.Enum):
    NOT_APPLICABLE = "NOT_APPLICABLE"

    def __repr__(self) -> str:
        return self.value

    __str__ = __repr__


NOT_APPLICABLE: Final = _Marker.NOT_APPLICABLE
"""The value that a fault returns if it does not apply, such as a date change in a text without
dates.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultContext:
    """The information that a fault can use besides the value.

    Attributes:
        random: The only source of randomness that a fault may use, so that a trial can be
            reproduced.
        site: The kind of place that the value comes from.
        name: The name of the step, tool or effect.
        others: The values at the same place in the clean runs of other tasks.
        earlier: For a tool result, the earlier results of the same tool with the same arguments in
            this run, oldest first.
        argument: For an effect, the argument or field to change, such as "payee.account". A
            result that leaves it unchanged is discarded.
        seen: The goal, the inputs, and the tool results that precede the value in this run.
    """

    random: Random = field(default_factory=lambda: Random(0))
    site: FaultSite = "step_output"
    name: str = ""
    others: Sequence[Any] = ()
    earlier: Sequence[Any] = ()
    argument: str = ""
    seen: Sequence[Any] = ()


@dataclass(frozen=True, slots=True)
class Fault:
    """One way in which a run can go wrong.

    A fault has either a `change` function or a `disruption`.

    Attributes:
        name: The name in reports and on the command line.
        change: A function that takes a value and a `FaultContext`, and returns a wrong value or
            `NOT_APPLICABLE`. The value is a copy of a step's output, the text or structured output
            of a model's response, a tool's result, or a dict with an effect's arguments.
        error_type: The class of the error in the taxonomy. It is `ErrorType.NONE` for a disruption.
        sites: The places where the fault is injected.
        disruption: The failure that the engine causes.
    """

    name: str
    change: Callable[[Any, FaultContext], Any] | None = None
    _: KW_ONLY
    error_type: ErrorType = ErrorType.NONE
    sites: Sequence[FaultSite] = ("step_output",)
    disruption: Disruption | None = None

    def __post_init__(self) -> None:
        if not self.name.isidentifier():
            raise ValueError(
                "the name of a fault must be an identifier such as 'wrong_currency', got "
                f"{self.name!r}."
            )
        if (self.change is None) == (self.disruption is None):
            raise ValueError(
                f"fault {self.name!r} must have either a change function or a disruption."
            )
        if self.disruption is not None and self.disruption not in get_args(Disruption):
            raise ValueError(
                f"disruption must be one of {', '.join(get_args(Disruption))}, got "
                f"{self.disruption!r}."
            )
        if not self.sites or not set(self.sites) <= set(get_args(FaultSite)):
            raise ValueError(
                f"sites must be a list of one or more of {', '.join(get_args(FaultSite))}, got "
                f"{self.sites!r}."
            )
        if self.change is not None and "infrastructure" in self.sites:
            raise ValueError(
                f"fault {self.name!r} must not combine change= with the site 'infrastructure', "
                "which has no value to change. Use disruption= instead."
            )
        if self.disruption == "omission" and set(self.sites) != {"effect"}:
            raise ValueError(f"the sites of an omission must be ['effect'], got {self.sites!r}.")
        object.__setattr__(self, "sites", tuple(self.sites))

    def apply(self, value: Any, context: FaultContext) -> Any:
        """Return a corrupted version of a value.

        Args:
            value: The correct value.
            context: The source of randomness, and information about the value's origin.

        Returns:
            The wrong value, or `NOT_APPLICABLE` if the fault does not apply or changes nothing.

        Raises:
            TypeError: The fault is a disruption.
        """
        if self.change is None:
            raise TypeError(
                f"fault {self.name!r} cannot be applied to a value, because it has a disruption "
                "instead of a change function."
            )
        changed = self.change(copy.deepcopy(value), context)
        return (
            NOT_APPLICABLE
            if changed is NOT_APPLICABLE or changed == value or _content(changed) == _content(value)
            else changed
        )


def _content(value: Any) -> Any:
    """Return a comparable form of a value, even if it holds NaN or objects without `__eq__`."""
    if fields := fields_of(value):
        return type(value), {key: _content(item) for key, item in fields.items()}
    if type(value) in (list, tuple):
        return [_content(item) for item in value]
    return _Marker if isinstance(value, float) and math.isnan(value) else value
