"""The declarations about an agent's tools and state, which all adapters accept.

Stateful tools may run concurrently. A stateful tool can call a function with `Guard.effect`, but
only an MCP tool can be both stateful and an effect.
"""

import inspect
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from agentraft_ray._util.signatures import read_signature
from agentraft_ray._values.annotations import is_routine
from agentraft_ray.agents._hosted_tools import read_only_names
from agentraft_ray.agents._mcp import McpTool
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.guard import Guard
from agentraft_ray.guard._rules import DeclaredEffect, effect_of
from agentraft_ray.guard._tools import functions_of, is_local
from agentraft_ray.pipeline import StepContext

OnOutage = Literal["wait", "raise"]


@dataclass(frozen=True, slots=True)
class AgentOptions:
    """The arguments that all adapters share. `pydantic_ai` describes them.

    Raises:
        InvalidConfig: An argument is invalid.
    """

    effects: Collection[str]
    repeatable: Collection[str]
    stateful: Collection[str] | None
    guard: Guard | None
    read_only: Collection[str]
    on_outage: OnOutage
    atomic: Collection[str] | None = None

    def __post_init__(self) -> None:
        read_only_names(self.read_only)
        for option, names in self._names_by_option().items():
            if isinstance(names, str) or not all(isinstance(name, str) for name in names):
                raise InvalidConfig(
                    f"{option} must be a collection of tool names, got {names!r:.100}. Write "
                    f'{option}=["name"].'
                )
        if self.guard is not None and not isinstance(self.guard, Guard):
            raise InvalidConfig(
                f"guard must be a Guard, got {type(self.guard).__name__}. To use a verifier as a "
                "rule, pass it to guard.before()."
            )
        if self.on_outage not in ("wait", "raise"):
            raise InvalidConfig(f"on_outage must be 'wait' or 'raise', got {self.on_outage!r}.")

    @property
    def remote_effects(self) -> frozenset[str]:
        """The names of the tools that the guard lists."""
        return frozenset() if self.guard is None else self.guard.remote_effects

    @property
    def named_effects(self) -> frozenset[str]:
        """The tools that are effects only because of their name."""
        return self.remote_effects.union(self.effects, self.repeatable, self.atomic or ())

    def is_annotated_effect(self, name: str, tool: McpTool | None) -> bool:
        """Return True for an MCP tool that is annotated as writing, and not declared as a read."""
        return tool is not None and bool(tool.is_writing) and name not in self.read_only

    def is_undeclared(self, name: str, tool: McpTool) -> bool:
        """Return True if nothing says whether an MCP tool changes something."""
        declared = self.named_effects.union(self.read_only, self.stateful or ())
        return tool.is_writing is None and name not in declared

    def check_replayable(self, name: str) -> None:
        """Raise InvalidConfig if an effect, or a tool that needs approval, is stateful."""
        if name in (self.stateful or ()):
            raise InvalidConfig(
                f"a tool in stateful= must not be an effect or need approval, because it runs "
                f"again in each replay, got {name!r}. Move the action to a function with "
                "@guard.effect, and call that function from the tool."
            )

    def check_tools(self, tools: Mapping[str, object], *, is_complete: bool, advice: str) -> None:
        """Check the declarations against an agent's tools.

        Args:
            tools: The known tools by name. A tool whose function is unknown is None.
            is_complete: Whether there are no other tools.
            advice: The sentence that ends the error about an unknown name.

        Raises:
            InvalidConfig: A name is unknown, or a tool would bypass a guard.
        """
        for name, tool in tools.items():
            # An effect on an MCP server may change its session.
            if name in self.named_effects and (tool is None or is_local(tool)):
                self.check_replayable(name)
            declared = self.declaration_of(name, tool)
            if declared is not None and declared.guard is not self.guard:
                remote = declared.guard.remote_effects
                if missed := sorted(remote & tools.keys() if is_complete else remote):
                    raise InvalidConfig(
                        f"the guard of {name!r} must be passed to the adapter, because it lists "
                        f"the remote tools {missed}. Add guard=."
                    )
        named = {**self._names_by_option(), "the guard's effects": self.remote_effects}
        for option, names in named.items():
            if is_complete and (unknown := sorted(set(names) - tools.keys())):
                raise InvalidConfig(
                    f"{option} must name tools of the agent ({', '.join(sorted(tools))}), got "
                    f"{unknown}. {advice}"
                )

    def declaration_of(self, name: str, tool: object) -> DeclaredEffect | None:
        """Return the declaration on a tool's function, or None.

        Raises:
            InvalidConfig: The declaration contradicts these options.
        """
        declared = effect_of(tool)
        if self.guard is not None and (
            declared is None or (declared.guard, declared.name) != (self.guard, name)
        ):
            self.guard.check_remote(name, tool)
        if declared is not None:
            self.check_replayable(name)
            if not all(map(effect_of, functions_of(tool))):
                raise InvalidConfig(
                    f"the sync and async functions of the tool {name!r} must both be declared, got "
                    "only one with @guard.effect. Give the tool only that function."
                )
            if name in self.repeatable and not declared.is_repeatable:
                raise InvalidConfig(
                    f"repeatable must not name a tool whose function is declared, got {name!r}. "
                    "Use @guard.effect(repeatable=True)."
                )
            if name in (self.atomic or ()) and not declared.is_atomic:
                raise InvalidConfig(
                    f"atomic must not name a tool whose function is declared, got {name!r}. "
                    "Use @guard.effect(atomic=True)."
                )
        return declared

    def other_tools(self, tools: Mapping[str, object]) -> set[str]:
        """Return the names of the tools that are not effects and do not always need approval."""
        return {
            name
            for name, tool in tools.items()
            if name not in self.named_effects
            and effect_of(tool) is None
            and getattr(tool, "needs_approval", getattr(tool, "requires_approval", None))
            is not True
        }

    def state_factory(self, source: Any, option: str) -> Callable[[StepContext], Any]:
        """Return the function that provides the agent's state for an execution.

        Args:
            source: None, the state, or a function or class that creates the state.
            option: The adapter's name for the state, such as "deps".

        Raises:
            InvalidConfig: `stateful` is missing, or its tools would change a shared object.
        """
        if source is not None and self.stateful is None:
            raise InvalidConfig(
                f"stateful must list the tools that change {option}, got None. These tools run "
                "again in a replay. If no tool changes it, pass stateful=[]."
            )
        if is_routine(source) or isinstance(source, type | partial):
            return with_context(source, option)
        if source is not None and self.stateful:
            raise InvalidConfig(
                f"{option} must be a function that creates a new object if tools change it, got "
                f"{type(source).__name__}. Write {option}=lambda ctx: ..."
            )
        return lambda _: source

    def _names_by_option(self) -> dict[str, Collection[str]]:
        return {
            "effects": self.effects,
            "repeatable": self.repeatable,
            "atomic": self.atomic or (),
            "stateful": self.stateful or (),
        }


def with_context(factory: Callable[..., Any], option: str) -> Callable[[StepContext], Any]:
    """Return a function of the step context, given a factory that takes it or no argument.

    Raises:
        InvalidConfig: The factory is async, or needs other arguments.
    """
    try:
        parameters = list(read_signature(factory).parameters.values())
    except ValueError:  # Some built-in classes have no signature.
        parameters = []
    required = [
        parameter
        for parameter in parameters
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    takes_context = len(required) == 1 and (
        required[0].name == "ctx"
        or required[0].annotation in (inspect.Parameter.empty, Any, "Any")
        or "Context" in str(required[0].annotation)
    )
    if inspect.iscoroutinefunction(factory) or (required and not takes_context):
        raise InvalidConfig(
            f"{option} must be a sync function of the step context or of no argument, got "
            f"{factory!r:.100}. Write {option}=lambda ctx: ..."
        )
    return factory if takes_context else lambda _: factory()
