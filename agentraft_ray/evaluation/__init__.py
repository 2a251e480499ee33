"""Tools to inject faults into your own pipeline, and to measure the error rate of a batch."""

from agentraft_ray._util.intervals import Estimate
from agentraft_ray.evaluation._batch_audit import AuditItem, BatchAudit
from agentraft_ray.evaluation._bound.audit import VoteAudit
from agentraft_ray.evaluation._bound.certification import PolicyOutcomes
from agentraft_ray.evaluation._bound.report import BoundReport, PolicyResult
from agentraft_ray.evaluation._engine import evaluate
from agentraft_ray.evaluation._faults import (
    NOT_APPLICABLE,
    Disruption,
    Fault,
    FaultContext,
    FaultSite,
)
from agentraft_ray.evaluation._library import FAULTS
from agentraft_ray.evaluation._report import EvaluationReport
from agentraft_ray.evaluation._sampling import AuditEstimate
from agentraft_ray.evaluation._summary import Comparison, EvaluationSummary
from agentraft_ray.evaluation._trials import Trial

__all__ = [
    "FAULTS",
    "NOT_APPLICABLE",
    "AuditEstimate",
    "AuditItem",
    "BatchAudit",
    "BoundReport",
    "Comparison",
    "Disruption",
    "Estimate",
    "EvaluationReport",
    "EvaluationSummary",
    "Fault",
    "FaultContext",
    "FaultSite",
    "PolicyOutcomes",
    "PolicyResult",
    "Trial",
    "VoteAudit",
    "evaluate",
]
