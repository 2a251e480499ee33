"""Tools to inject faults into a pipeline, audit a batch, and train and measure verifiers."""

from agentraft_ray._util.intervals import Estimate
from agentraft_ray.evaluation._audit.audit import Audit
from agentraft_ray.evaluation._audit.certification import PolicyOutcomes
from agentraft_ray.evaluation._audit.comparison import ComparisonAudit, ComparisonItem
from agentraft_ray.evaluation._audit.estimate import AuditEstimate, ErrorBreakdown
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
from agentraft_ray.evaluation._faults.summary import Comparison, EvaluationSummary, NodeResult
from agentraft_ray.evaluation._faults.trials import Trial
from agentraft_ray.evaluation._measurement.measure import measure_verifier
from agentraft_ray.evaluation._measurement.report import Ranking, VerifierReport
from agentraft_ray.evaluation._training.train import TrainingResult, train_verifier

__all__ = [
    "FAULTS",
    "NOT_APPLICABLE",
    "Audit",
    "AuditEstimate",
    "AuditItem",
    "BoundReport",
    "Comparison",
    "ComparisonAudit",
    "ComparisonItem",
    "Disruption",
    "ErrorBreakdown",
    "Estimate",
    "EvaluationReport",
    "EvaluationSummary",
    "Fault",
    "FaultContext",
    "FaultSite",
    "NodeResult",
    "PolicyOutcomes",
    "PolicyResult",
    "Ranking",
    "TrainingResult",
    "Trial",
    "VerifierReport",
    "evaluate",
    "measure_verifier",
    "train_verifier",
]
