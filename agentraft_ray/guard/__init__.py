"""Guards check an action before it runs.

    rules      `Guard`, its rules and their verdicts
    context    `GuardTrace`: the proposed call, the earlier calls and fresh reads
    tools      the name, parameters and function of a tool of any framework
    permits    the check with which `Guard.effect` rejects a call that has no verdict

Nothing here depends on a run. `agentraft_ray._runtime.journal.guarded_effects` records the verdicts
and enforces them.
"""

from agentraft_ray.guard._context import GuardTrace, Read, SyncGuardTrace
from agentraft_ray.guard._rules import Guard, RuleVerdict

__all__ = ["Guard", "GuardTrace", "Read", "RuleVerdict", "SyncGuardTrace"]
