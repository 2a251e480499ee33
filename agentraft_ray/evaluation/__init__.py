"""Tools to inject faults into your own pipeline, and to measure the error rate of a batch."""

from agentraft_ray._util.intervals import Estimate
from agentraft_ray.evaluation._audit.audit import Audit
from agentraft_ray.evaluation._audit.certification import PolicyOutcomes
from agentraft_ray.evaluation._audit.estimate import AuditEstimate, ErrorBreakdown, ShadowResult
from agentraft_ray.evaluation._audit.report import BoundReport, PolicyResult
from agentraft_ray.evaluation._audit.rows import AuditItem
from agentraft_ray.evaluation._faults.engine import evaluate
from agentraft_ray.evaluation._faults.fault import (
    NOT_APPLICABLE,
    Disruption,
    Fault,
    FaultContext,
    FaultSite,
)
from agentraft_ray.evaluation._faults.library import FAULTS
from agentraft_ray.evaluation._faults.report import EvaluationReport
from agentraft_ray.evaluation._faults.summary import Comparison, EvaluationSummary
from agentraft_ray.evaluation._faults.trials import Trial

__all__ = [
    "FAULTS",
    "NOT_APPLICABLE",
    "Audit",
    "AuditEstimate",
    "AuditItem",
    "BoundReport",
    "Comparison",
    "Disruption",
    "ErrorBreakdown",
    "Estimate",
    "EvaluationReport",
    "EvaluationSummary",
    "Fault",
    "FaultContext",
    "FaultSite",
    "PolicyOutcomes",
    "PolicyResult",
    "ShadowResult",
    "Trial",
    "evaluate",
]
