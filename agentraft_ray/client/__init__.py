"""The client for reading and managing runs, used by the CLI, the HTTP API and the monitor."""

from agentraft_ray._values.disputes import Dispute
from agentraft_ray.client._change_feed import Change, FeedUpdate
from agentraft_ray.client._client import Client
from agentraft_ray.client._decisions import Decision
from agentraft_ray.client._erasure.report import EraseReport
from agentraft_ray.client._log_check import AuditReport
from agentraft_ray.client._review_inbox import ReviewFilter, ReviewInbox, ReviewPage
from agentraft_ray.client._review_items import (
    CandidateView,
    EarlierDecision,
    EarlierStep,
    ProposedDecision,
    ReviewEntry,
    ReviewItem,
    ShownValue,
)
from agentraft_ray.client._summaries import RunFilter
from agentraft_ray.client._transcripts import Transcript, TranscriptCall
from agentraft_ray.client._tree import RunTree, TreeNode
from agentraft_ray.client._views import (
    EarlierEffectView,
    EntryView,
    FieldTallyView,
    InvalidEdit,
    NewCallView,
    NodeView,
    OutputView,
    RunPage,
    RunSummary,
    RunView,
    StepView,
    TallyView,
    Timeline,
    VerdictView,
    WaitView,
)

__all__ = [
    "AuditReport",
    "CandidateView",
    "Change",
    "Client",
    "Decision",
    "Dispute",
    "EarlierDecision",
    "EarlierEffectView",
    "EarlierStep",
    "EntryView",
    "EraseReport",
    "FeedUpdate",
    "FieldTallyView",
    "InvalidEdit",
    "NewCallView",
    "NodeView",
    "OutputView",
    "ProposedDecision",
    "ReviewEntry",
    "ReviewFilter",
    "ReviewInbox",
    "ReviewItem",
    "ReviewPage",
    "RunFilter",
    "RunPage",
    "RunSummary",
    "RunTree",
    "RunView",
    "ShownValue",
    "StepView",
    "TallyView",
    "Timeline",
    "Transcript",
    "TranscriptCall",
    "TreeNode",
    "VerdictView",
    "WaitView",
]
