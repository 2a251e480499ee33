"""The ids by which verdicts record their checks.

The id of a member of a step's verifier is the id of its `identity`. If the member runs the user's
code, a dot and a digest of that code and of its immutable arguments follow.

A name would not tell two lambdas apart. An attribute that the check assigns is state, and is
omitted. So are global variables, which programs change as they run. Source counts only if it
compiles to the running code, because a file may be edited after its import.

Without a source file, a check is known by its bytecode, which changes with the version of Python.

After an edit of a helper that only a check uses, a batch can check its rows without running their
steps: the user also edits the check, and keeps the rows.
"""

import dataclasses
import inspect
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cached_property, partial
from types import FunctionType, MemberDescriptorType

from agentraft_ray._core.compiler.bound_values import assigned_names, bound_values, plain_constant
from agentraft_ray._core.compiler.source_digests import (
    code_objects,
    definition_digest,
    is_application,
    is_library,
)
from agentraft_ray._util.members import id_of
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Step
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import CombinedVerifier, leaves_of, member_id
from agentraft_ray.verifier.composite import as_verifier, members_of
from agentraft_ray.verifier.schema import SchemaVerifier

TYPE_CHECK = "type."  # The start of the id of the validators of an output type.
_VERDICT_METHODS = ("verify", "verify_now", "second_opinion")
_POST_INITS = ("__post_init__", "__attrs_post_init__", "model_post_init")
CONSTRUCTORS = ("__init__", *_POST_INITS)


def check_ids(verifier: Verifier) -> tuple[str, ...]:
    """Return the id of each of the `members_of` a verifier, in their order."""
    ids = []
    for member in members_of(verifier):
        own = member_id(member)
        code = _Description().of_verifier(member)
        ids.append(f"{own}.{id_of(ascii(code))}" if code else own)
    return tuple(ids)


def step_check_ids(step: Step, output: OutputType) -> tuple[str, ...]:
    """Return the `check_ids` of a step's verifier, and then an id for its type's validators."""
    own = check_ids(verifier) if (verifier := _own_verifier(step)) else ()
    rules = _Description().of_type(output)
    return (*own, TYPE_CHECK + id_of(ascii(rules))) if rules else own


def node_check_ids(step: Step) -> tuple[str, ...]:
    """Return the `StepSpec.node_checks` of a step."""
    ids = []
    for key, node in step._nodes.items():
        [inner] = node.block
        own = check_ids(verifier) if (verifier := _own_verifier(inner)) else ()
        ids.append(id_of(ascii((key, own, bool(inner.needs_approval), inner.approve_before))))
    return tuple(sorted(ids))


def _own_verifier(step: Step) -> Verifier | None:
    return None if step.verifier is None else as_verifier(step.verifier)


def check_distinct(step: Step, general: Verifier, ids: Iterable[str]) -> None:
    """Raise InvalidConfig if two checks among a step's `Plan.checks` cannot be told apart."""
    own = _own_verifier(step)
    members = [*members_of(general), *(members_of(own) if own else ())]
    counts = Counter[str]()
    for member, key in zip(members, ids, strict=False):
        counts[key] += 1
        # Without the user's code, an identity has all settings, and a repetition is harmless.
        if counts[key] > 1 and key != member_id(member) and not member.is_judge:
            raise InvalidConfig(
                f"The checks of step {step.name!r} must differ in their names, source or immutable "
                f"arguments, got {member.name!r} twice. Pass a tuple instead of a list or dict, or "
                "give each check a version, as in CallableVerifier(fn, version=...)."
            )


def check_names(step: Step, general: Verifier) -> tuple[str, ...]:
    """Return the names of a step's checks at any depth, without the default rules.

    They include those of its checked nodes.
    """
    from agentraft_ray.verifier.rules import RulesVerifier  # noqa: PLC0415 - slow import

    default = RulesVerifier().identity
    leaves = _list_leaves(step, general)
    names = [leaf.name for leaf in leaves if not leaf.is_judge and leaf.identity != default]
    for key, node in step._nodes.items():
        [inner] = node.block
        approvals = ["approval"] if inner.needs_approval or inner.approve_before else []
        names += [f"{name} of node {key}" for name in (*check_names(inner, general), *approvals)]
    return tuple(sorted(names))


def count_judges(step: Step, general: Verifier) -> int:
    """Return the number of a step's judges at any depth."""
    return sum(leaf.is_judge for leaf in _list_leaves(step, general))


def _list_leaves(step: Step, general: Verifier) -> list[Verifier]:
    own = _own_verifier(step)
    return [*leaves_of(general), *(leaves_of(own) if own else ())]


def judges_identity(verifier: Verifier) -> str:
    """Return the identity of a verifier without its checks, or "" if it has no judge."""
    return ", ".join(_without_checks(member) for member in members_of(verifier) if member.is_judge)


def _without_checks(verifier: Verifier) -> str:
    identity = verifier.identity
    if isinstance(verifier, CombinedVerifier):
        for part in verifier._parts():
            identity = identity.replace(part.identity, judges_identity(part), 1)
    return identity


class _Description:
    """A reader that turns the user's code in one check into plain data."""

    def __init__(self) -> None:
        self._entered: set[int] = set()

    def of_verifier(self, verifier: Verifier) -> list[object]:
        """Describe the user's code in a verifier. The result is empty if there is none."""
        is_own = not is_library(type(verifier).__module__)
        if is_own and isinstance(version := getattr(verifier, "version", None), str | int):
            return [version]
        found: list[object] = [self._callable(function) for function in verifier._functions()]
        if is_own:
            found.append(self._instance(verifier, _VERDICT_METHODS))
        if isinstance(verifier, SchemaVerifier) and not isinstance(verifier.schema, dict):
            found += self.of_type(OutputType.of_annotation(verifier.schema))
        if isinstance(verifier, CombinedVerifier):
            parts = [*map(self.of_verifier, verifier._parts())]
            found += parts if any(parts) else []
        return found

    def of_type(self, output: OutputType) -> list[object]:
        """Describe the validators and constraints of a type. The result may be empty."""
        found: list[object] = [
            self._validators(code) if isinstance(code, type) else self._callable(code)
            for code in output.validating_code
        ]
        for name, constraint in output.constraints:
            found.append(
                (
                    name,
                    type(constraint).__name__,
                    self._describe_by_name(instance_fields(constraint)),
                )
            )
        return sorted(found, key=ascii)

    def _validators(self, kind: type) -> object:
        decorators = getattr(kind, "__pydantic_decorators__", None)
        infos = {
            name: decorator.info
            for group in ("field_validators", "model_validators", "validators", "root_validators")
            for name, decorator in getattr(decorators, group, {}).items()
        }
        for base in kind.__mro__:  # pydantic leaves these proxies in a standard dataclass.
            for name, member in vars(base).items():
                if type(member).__name__ == "PydanticDescriptorProxy":
                    infos[name] = member.decorator_info
        targets = [
            (name, getattr(info, "fields", ()), getattr(info, "mode", ""))
            for name, info in infos.items()
        ]
        return sorted(targets), self._methods(_reachable_methods(kind, [*infos, *_POST_INITS]))

    def _value(self, value: object) -> object:
        """Describe an immutable value or a function. Return None for anything else."""
        if isinstance(value, tuple):
            return [*map(self._value, value)]
        if isinstance(value, frozenset):
            return sorted(map(self._value, value), key=ascii)
        if isinstance(value, Enum):
            return str(value), self._value(value.value)
        if (constant := plain_constant(value)) is not None:
            return constant
        if isinstance(value, type):
            return value.__name__
        if id(value) in self._entered:
            return None
        self._entered.add(id(value))
        try:
            return self._object(value)
        finally:
            self._entered.remove(id(value))

    def _object(self, value: object) -> object:
        if isinstance(value, Verifier):
            return value.identity, self.of_verifier(value)
        # A library's object, such as a client, has fields that differ between processes.
        is_own = callable(value) and is_application(type(value).__module__, ())
        if is_own or isinstance(value, partial) or inspect.isroutine(value):
            return self._callable(value)
        if is_frozen(type(value)) and not is_library(type(value).__module__):
            return self._describe_by_name(instance_fields(value))
        return None

    def _describe_by_name(self, values: dict[str, object]) -> list[object]:
        described = [(name, self._value(values[name])) for name in sorted(values)]
        return [pair for pair in described if pair[1] is not None]

    def _callable(self, function: object) -> object:
        if isinstance(function, partial):
            bound = self._value(function.args), self._describe_by_name(function.keywords)
            return self._callable(function.func), bound
        if inspect.isfunction(function) and _is_own(function):
            attributes = _without(vars(function), assigned_names(function.__code__))
            values = self._describe_by_name(attributes | bound_values(function))
            return definition_digest(function.__code__), values
        if inspect.ismethod(function) and not is_library(_kind_of(function.__self__).__module__):
            return self._instance(function.__self__, [function.__name__])
        if (inner := getattr(function, "__wrapped__", None)) is not None:
            return self._value(inner)
        if inspect.isroutine(function):  # Such as the method `match` of a pattern.
            return getattr(function, "__name__", ""), self._value(getattr(function, "__self__", ""))
        if is_library(type(function).__module__):
            return type(function).__name__
        return self._instance(function, ["__call__"])

    def _instance(self, instance: object, entries: Iterable[str]) -> object:
        """Describe the methods that `entries` reach, and the fields that are not state."""
        kind = _kind_of(instance)
        methods = _reachable_methods(kind, entries)
        constructors = [
            function
            for name in CONSTRUCTORS
            for function in _definitions(kind, name)
            if not dataclasses.is_dataclass(kind) or name != "__init__"  # Python generates it.
        ]
        names = {name for base in kind.__mro__ for name in vars(base)} - {*CONSTRUCTORS}
        others = [function for name in names for function in _definitions(kind, name)]
        # A field that the check only reads may have a setter, and is still a setting.
        state = _assigned_by(methods) | (_assigned_by(others) - _named_by(methods))
        # The identity of a built-in base class has its settings, without keys and local paths.
        state |= _assigned_by(
            constructor for constructor in constructors if not _is_own(constructor)
        )
        fields = self._describe_by_name(_without(instance_fields(instance), state))
        return self._methods([*methods, *constructors]), fields

    def _methods(self, functions: Iterable[FunctionType]) -> list[object]:
        own = [function for function in functions if _is_own(inspect.unwrap(function))]
        return sorted(map(self._value, own), key=ascii)


def _is_own(function: FunctionType) -> bool:
    """Return True for the user's function. A decorator may have copied its `__module__`."""
    return not is_library(function.__globals__.get("__name__") or "__main__")


def is_frozen(kind: type) -> bool:
    """Return True for a frozen dataclass, struct or pydantic model."""
    options = getattr(kind, "__dataclass_params__", None) or getattr(
        kind, "__struct_config__", None
    )
    config = getattr(kind, "model_config", None)
    return bool(getattr(options, "frozen", isinstance(config, dict) and config.get("frozen")))


def _kind_of(instance: object) -> type:
    return instance if isinstance(instance, type) else type(instance)


def _without(values: dict[str, object], names: set[str]) -> dict[str, object]:
    return {name: value for name, value in values.items() if name not in names}


def instance_fields(instance: object) -> dict[str, object]:
    """Return the attributes of an object and of its classes, without methods and cached values."""
    fields: dict[str, object] = {}
    cached = set()
    for base in reversed(_kind_of(instance).__mro__):
        for name, member in vars(base).items():
            if isinstance(member, cached_property):
                cached.add(name)
            elif isinstance(member, MemberDescriptorType):
                fields[name] = getattr(instance, name, None)
            elif not hasattr(type(member), "__get__") and not is_library(base.__module__):
                fields[name] = member
    if not isinstance(instance, type):
        fields |= getattr(instance, "__dict__", {})
    return {
        name: value
        for name, value in fields.items()
        if name not in cached and not name.startswith("__")
    }


def _definitions(kind: type, name: str) -> Iterator[FunctionType]:
    """Yield the functions that a class and its bases define under a name."""
    for base in kind.__mro__:
        member = vars(base).get(name)
        if type(member).__name__ == "PydanticDescriptorProxy":
            member = getattr(member, "wrapped", None)
        if isinstance(member, classmethod | staticmethod):
            member = member.__func__
        elif isinstance(member, property):
            member = member.fget
        elif isinstance(member, cached_property):
            member = member.func
        if callable(member) and inspect.isfunction(inspect.unwrap(member)):
            yield member if inspect.isfunction(member) else inspect.unwrap(member)


def _reachable_methods(kind: type, entries: Iterable[str]) -> list[FunctionType]:
    """Return the methods with these names, and the methods that they name in turn."""
    found: list[FunctionType] = []
    waiting = set(entries)
    seen = {*waiting, "__init__"}
    while waiting:
        for function in _definitions(kind, waiting.pop()):
            found.append(function)
            new = _named_by([function]) - seen
            waiting |= new
            seen |= new
    return found


def _named_by(methods: Iterable[FunctionType]) -> set[str]:
    codes = [code for method in methods for code in code_objects(inspect.unwrap(method).__code__)]
    return {name for code in codes for name in code.co_names}


def _assigned_by(methods: Iterable[FunctionType]) -> set[str]:
    return {name for method in methods for name in assigned_names(inspect.unwrap(method).__code__)}
