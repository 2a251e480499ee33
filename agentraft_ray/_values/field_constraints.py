"""Checks the constraints of pydantic instances, such as ``Field(le=100)``.

pydantic checks them only in the constructor, so an assignment or `model_copy` can violate them.
The user's validators are not applied again, because they may expect a value before its conversion.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from agentraft_ray._values.content import fields_of
from agentraft_ray._values.instances import FailedCheck, TypeMismatch, is_from_sdk
from agentraft_ray._values.validation import BOUNDS, declared_checks

_CONSTRAINTS = (*BOUNDS, "max_digits", "decimal_places", "allow_inf_nan")


def check_constraints(value: Any) -> None:
    """Raise FailedCheck if a pydantic instance in `value` violates a constraint of a field."""
    if flaws := list(_flaws_in(value, "", set())):
        raise FailedCheck(*flaws)


def _flaws_in(value: Any, path: str, seen: set[int]) -> Iterator[tuple[str, str]]:
    if value is None or isinstance(value, str | int | float | bytes) or id(value) in seen:
        return
    seen.add(id(value))
    kind: Any = type(value)
    if isinstance(value, list | tuple | set | frozenset):
        for index, item in enumerate(value):
            yield from _flaws_in(item, f"{path}[{index}]", seen)
    elif not is_from_sdk(kind.__module__):
        declared = getattr(kind, "__pydantic_fields__", {})
        own = {name: getattr(value, name, None) for name in declared}
        fields = value if isinstance(value, Mapping) else own or fields_of(value) or {}
        for name, item in fields.items():
            if name in declared and declared[name].metadata and item is not None:
                yield from _flaws_of_field(kind, name, item, f"{path}.{name}")
            yield from _flaws_in(item, f"{path}.{name}", seen)


def _flaws_of_field(kind: Any, name: str, item: Any, path: str) -> Iterator[tuple[str, str]]:
    actual: Any = type(item)
    try:
        _checker(kind, name, actual)(item)
    except FailedCheck as failed:
        if not _may_be_exempt(kind, name, item):
            yield from failed.under(path)
    except TypeMismatch, TypeError:  # The constraints do not apply to a value of this type.
        return


@functools.lru_cache(maxsize=1024)
def _checker(kind: Any, name: str, actual: Any) -> Callable[[Any], Any]:
    field = kind.__pydantic_fields__[name]
    constraints = [
        item
        for item in field.metadata
        if any(getattr(item, one, None) is not None for one in _CONSTRAINTS)
    ]
    has_fraction = any(
        isinstance(getattr(item, one, None), float) for item in constraints for one in BOUNDS
    )
    checked = float if actual is int and has_fraction else actual
    # A pattern that needs Python's engine makes pydantic raise an error without a public class.
    with contextlib.suppress(Exception):
        if constraints:
            return declared_checks().converter(checked, constraints)  # type: ignore[no-any-return]
    return lambda item: item


def _may_be_exempt(kind: Any, name: str, item: Any) -> bool:
    """Return True if a value is a default, or a validator may have converted it after the check."""
    field = kind.__pydantic_fields__[name]
    validators = [
        one.func
        for one in kind.__pydantic_decorators__.field_validators.values()
        if {name, "*"} & {*one.info.fields} and one.info.mode != "before"
    ]
    validators += [
        one.func
        for one in field.metadata
        if type(one).__name__ in ("AfterValidator", "PlainValidator", "WrapValidator")
    ]
    try:
        if item == field.get_default(call_default_factory=True):
            return True
        return any(validator(copy.deepcopy(item)) != item for validator in validators)
    except Exception:  # noqa: BLE001 - a user's validator may raise anything
        return bool(validators)
