"""Binding by name, for the parameters of checks, guard rules and scorers."""

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

from agentraft_ray._util.signatures import read_signature
from agentraft_ray.errors import InvalidConfig


class AmbiguousDefault(InvalidConfig):
    """A parameter whose default has the name of a value that could replace it."""


@dataclass(frozen=True, slots=True)
class Parameters:
    """The parameters of a user's function that receives its arguments by name.

    Attributes:
        owner: The description of the function in messages.
        names: All parameters, except those that a `partial` has set.
        required: The parameters without a default.
        constants: The parameters whose default is a value, unlike None and "", which only make an
            argument optional.
    """

    owner: str
    names: tuple[str, ...]
    required: tuple[str, ...]
    has_kwargs: bool
    constants: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, function: Callable[..., Any], owner: str, *, allows_kwargs: bool = False
    ) -> Parameters:
        """Read a signature, or raise InvalidConfig if it cannot be bound by name."""
        found = read_signature(function).parameters.values()
        if any(one.kind in (one.POSITIONAL_ONLY, one.VAR_POSITIONAL) for one in found):
            raise InvalidConfig(
                f"{owner} must not have positional-only parameters or *args, because its "
                "arguments are passed by name."
            )
        named = [one for one in found if one.kind is not one.VAR_KEYWORD]
        has_kwargs = len(named) < len(found)
        if has_kwargs and not allows_kwargs:
            raise InvalidConfig(f"{owner} must not have **kwargs. Name each value that it needs.")
        fixed = function.keywords if isinstance(function, functools.partial) else ()
        return cls(
            owner,
            tuple(one.name for one in named if one.name not in fixed),
            tuple(one.name for one in named if one.default is one.empty),
            has_kwargs,
            tuple(one.name for one in named if one.name not in fixed and _is_constant(one.default)),
        )

    def check_constants(self, sources: Mapping[str, Collection[str]]) -> None:
        """Raise InvalidConfig if a value in `sources` would replace one of the `constants`."""
        for name in self.constants:
            for label, names in sources.items():
                if name in names:
                    raise AmbiguousDefault(
                        f"the parameter {name!r} of {self.owner} has a default, and also names "
                        f"{label}. To keep the default, rename the parameter. To receive the "
                        f"value, remove the default, or write {name}=None."
                    )

    def check(self, sources: Mapping[str, Collection[str]]) -> None:
        """Raise InvalidConfig for a name in two sources, or a required name in none.

        The keys of `sources` describe them in messages.
        """
        unknown = []
        for name in self.names:
            meanings = [label for label, names in sources.items() if name in names]
            if len(meanings) > 1:
                raise InvalidConfig(
                    f"the parameter {name!r} of {self.owner} names both {meanings[0]} and "
                    f"{meanings[1]}. Rename the latter."
                )
            if not meanings and name in self.required:
                unknown.append(name)
        if unknown:
            known = ", ".join(str(name) for names in sources.values() for name in names)
            raise InvalidConfig(
                f"the parameters of {self.owner} must be among {known}, got {unknown}."
            )

    def select(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values that the function receives."""
        if self.has_kwargs:
            return dict(values)
        return {name: values[name] for name in self.names if name in values}


def _is_constant(default: object) -> bool:
    is_blank = default is None or (isinstance(default, str) and not default)
    return not (is_blank or default is inspect.Parameter.empty)
