"""Guards, which check an agent's action before it runs.

A `Guard` lists effects and their rules. Each rule receives a `GuardTrace` and produces a
`RuleVerdict`. Nothing in this package depends on a run: the step's journal records the verdicts and
enforces them.
"""

from agentraft_ray.guard._context import GuardTrace, Read, SyncGuardTrace
from agentraft_ray.guard._rules import Guard, RuleVerdict

__all__ = ["Guard", "GuardTrace", "Read", "RuleVerdict", "SyncGuardTrace"]
