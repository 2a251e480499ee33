"""The visits of checked nodes, as the log of their graph's run describes them.

A checked node is a part of a step that is verified, retried and blamed on its own. Each visit of
such a node is a child run that cannot act. A visit is named "a#2" if it is the second of node "a",
"a#1[0]" if it is one of several parallel tasks, and "sub#1/a#1" inside the node "sub".

Metrics and circuit breakers name the node "grade" of the step "answer" as "answer/grade". A
transcript also has the results of the nodes that are not checked.
"""

import re
from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import BLAME_OF_NODE
from agentraft_ray.taxonomy import FREE, Cost

_VISIT_NUMBER = re.compile(r"#(\d{1,9})(?=$|/|\[\d+\])")
_VISIT_SUFFIX = re.compile(r"#\d{1,9}(?:\[\d+\])?(?=$|/)")

VisitStatus = Literal["running", "committed", "failed", "rolled_back"]


def node_name(visit: str) -> str:
    """Return the name of a visit without its visit numbers.

    >>> node_name("research#2/grade#1[0]")
    'research/grade[0]'
    """
    return _VISIT_NUMBER.sub("", visit)


def node_key(visit: str) -> str:
    """Return the name that all visits of a node share, including its parallel tasks.

    >>> node_key("research#2/grade#1[0]")
    'research/grade'
    """
    return _VISIT_SUFFIX.sub("", visit)


def find_latest_visit(name: str, visits: Iterable[str]) -> str | None:
    """Return the visit that a blame names, or None. A node's name means its latest visit.

    The index of a parallel task may be omitted, unless several tasks of one round match.

    >>> find_latest_visit("a", ["a#9", "a#10", "b#1"])
    'a#10'
    >>> find_latest_visit("sub/a", ["sub#1[0]/a#1", "sub#1[1]/a#1", "sub#2[0]/a#1"])
    'sub#2[0]/a#1'
    >>> print(find_latest_visit("sub/a", ["sub#1[0]/a#2", "sub#1[1]/a#1"]))
    None
    """
    matches = [visit for visit in visits if name in (visit, node_name(visit), node_key(visit))]
    if not matches:
        return None
    latest = max(matches, key=lambda visit: [*map(int, _VISIT_NUMBER.findall(visit))])
    parts = latest.split("/")
    for visit in matches:
        pairs = zip(parts, visit.split("/"), strict=False)
        own, other = next((pair for pair in pairs if pair[0] != pair[1]), ("", "-"))
        if own.partition("[")[0] == other.partition("[")[0]:
            return None
    return latest


def visit_status(record: CallRecorded) -> VisitStatus:
    """Return the status of a visit whose latest record is `record`."""
    if record.error is not None:
        return "rolled_back" if record.error.fields.get("kind") == BLAME_OF_NODE else "failed"
    if record.stage in ("ended", "reused"):
        return "committed"
    return "running" if record.stage == "began" else "rolled_back"


class _Totals(NamedTuple):
    attempts: int
    rejections: int
    cost: Cost


class NodeVisit(msgspec.Struct, gc=False):
    """One visit of a checked node. A fork of its child run continues the same visit.

    Attributes:
        step: The step that runs the graph.
        position: The log position of the visit's latest record.
        error: The reason why the visit has failed or was rolled back, or "".
        verifier: The verifier of the latest verdict, or "".
        runs: The totals of each child run, by id, oldest first.
    """

    step: int
    name: str
    position: int = 0
    status: VisitStatus = "running"
    error: str = ""
    verifier: str = ""
    runs: dict[str, _Totals] = {}

    @property
    def run_id(self) -> str:
        """The id of the current child run."""
        return next(reversed(self.runs))

    @property
    def attempts(self) -> int:
        """The number of attempts that have ended."""
        return sum(run.attempts for run in self.runs.values())

    @property
    def rejections(self) -> int:
        """The number of outputs that the node's own checks have rejected."""
        return sum(run.rejections for run in self.runs.values())

    @property
    def cost(self) -> Cost:
        """The cost of the child runs that have ended."""
        return sum((run.cost for run in self.runs.values()), FREE)

    def add(self, record: CallRecorded, position: int) -> None:
        """Update the visit with its next record."""
        assert record.child is not None
        self.step = record.step
        self.position = position
        child = record.child
        self.runs[record.name] = _Totals(child.attempts, child.rejections, child.cost)
        self.verifier = child.verdict_by
        self.error = record.error.message if record.error else ""
        self.status = visit_status(record)
