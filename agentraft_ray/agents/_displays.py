"""The handlers that show an agent's stream. A viewer who has left must not fail the run."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import StepContext

_log = logging.getLogger("agentraft_ray")


class Display:
    """The stream handlers of one execution of a step."""

    def __init__(self, ctx: StepContext) -> None:
        self._ctx = ctx
        self._has_failed = False

    @contextmanager
    def showing(self) -> Iterator[None]:
        """Log the first error of a handler, and suppress all of them.

        AgentRaft's own errors propagate, so that a handler can still reject a reply.
        """
        try:
            yield
        except AgentRaftError:
            raise
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            if not self._has_failed:
                self._has_failed = True
                _log.warning(
                    "run %s: the stream handler of step %r has failed, and the step continues: %s",
                    self._ctx.run_id,
                    self._ctx.step_name,
                    describe_for_log(error),
                    extra={"run_id": self._ctx.run_id},
                )
