"""`SyncStepContext`, the static type of the context in a step that is not async."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from agentraft_ray.pipeline._context import BaseContext, StepContext
from agentraft_ray.pipeline._operations import (
    AskOptions,
    CallOptions,
    Child,
    ChildInputs,
    ChildOptions,
    EffectGuard,
    KeyedEffect,
)

if TYPE_CHECKING:

    @dataclass
    class SyncStepContext(BaseContext):
        """The type of a sync step's context, whose operations block and return their value.

        At run time this is the same class as `StepContext`. Do not use it for an `async def` step.
        """

        @overload
        def call[*Ts, T](
            self,
            fn: Callable[[*Ts], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            **options: Unpack[CallOptions],
        ) -> T: ...
        @overload
        def call[*Ts, T](
            self,
            fn: Callable[[*Ts], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            **options: Unpack[CallOptions],
        ) -> T: ...
        @overload
        def call[T](
            self,
            fn: Callable[..., Awaitable[T]],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            **options: Unpack[CallOptions],
        ) -> T: ...
        @overload
        def call[T](
            self,
            fn: Callable[..., T],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            **options: Unpack[CallOptions],
        ) -> T: ...
        def call(self, *_: Any, **__: Any) -> Any:  # type: ignore[misc]
            """Call a function and record its outcome. See `StepContext.call`."""

        @overload
        def once[*Ts, T](
            self,
            name: str,
            fn: Callable[[*Ts], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[False] = False,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once[*Ts, T](
            self,
            name: str,
            fn: Callable[[*Ts], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[False] = False,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once[*Ts, T](
            self,
            name: str,
            fn: KeyedEffect[*Ts, Awaitable[T]] | Callable[[*Ts, str], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[True],
            key_lifetime_s: float | None = None,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once[*Ts, T](
            self,
            name: str,
            fn: KeyedEffect[*Ts, T] | Callable[[*Ts, str], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[True],
            key_lifetime_s: float | None = None,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once[T](
            self,
            name: str,
            fn: Callable[..., Awaitable[T]],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            keyed: bool = False,
            key_lifetime_s: float | None = None,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once[T](
            self,
            name: str,
            fn: Callable[..., T],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            keyed: bool = False,
            key_lifetime_s: float | None = None,
            atomic: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        def once(self, *_: Any, **__: Any) -> Any:  # type: ignore[misc]
            """Perform an effect once in the run. See `StepContext.once`."""

        @overload
        def ask(
            self,
            question: str,
            options: Sequence[str] = (),
            *,
            schema: None = None,
            **settings: Unpack[AskOptions],
        ) -> str: ...
        @overload
        def ask[T](
            self, question: str, *, schema: type[T], **settings: Unpack[AskOptions]
        ) -> T: ...
        @overload
        def ask(self, question: str, *, schema: object, **settings: Unpack[AskOptions]) -> Any: ...
        def ask(self, *_: Any, **__: Any) -> Any:
            """Ask a human a question and return the answer. See `StepContext.ask`."""
            ...

        @overload
        def run[T](
            self,
            child: Child,
            inputs: ChildInputs = None,
            *,
            returns: type[T],
            **options: Unpack[ChildOptions],
        ) -> T: ...
        @overload
        def run(
            self,
            child: Child,
            inputs: ChildInputs = None,
            *,
            returns: object = Any,
            **options: Unpack[ChildOptions],
        ) -> Any: ...
        def run(self, *_: Any, **__: Any) -> Any:
            """Run a step or pipeline and return its output. See `StepContext.run`."""
            ...

        def now(self) -> float:
            """Return the recorded time in seconds since the epoch. See `StepContext.now`."""
            ...

        def random(self) -> float:
            """Return a recorded random number in [0, 1). See `StepContext.random`."""
            ...

else:
    SyncStepContext = StepContext
