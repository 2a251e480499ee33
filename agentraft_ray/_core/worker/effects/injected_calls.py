"""The calls with which an evaluation omits or adds an effect."""

from contextlib import suppress
from typing import Any

from agentraft_ray._core.worker.effects.effect_call import EffectCall
from agentraft_ray._core.worker.effects.identity import EffectSpec
from agentraft_ray._core.worker.journal.call import CallOutcome, CallSpec, StepCall
from agentraft_ray.errors import CallFailed


class OmittedEffect(StepCall):
    """An effect that returns the interceptor's result, and is neither checked nor recorded."""

    async def produce(self) -> CallOutcome:
        return await self.attempt(self.spec.fn)


class FollowedEffect(EffectCall):
    """An effect that is followed by another one, whose outcome the step does not receive."""

    def __init__(self, *arguments: Any, extra: tuple[CallSpec, EffectSpec], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._extra = extra

    async def result(self) -> Any:
        output = await super().result()
        spec, effect = self._extra
        shared = self.execution, self.bridge, self.scope.ancestors[0].child(effect.key)
        with suppress(CallFailed):
            await EffectCall(
                *shared,
                spec,
                self._finished,
                effect=effect,
                history=self._history,
                gate=self._gate,
                service="",
            ).result()
        return output
