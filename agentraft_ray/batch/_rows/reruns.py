"""Finds the rows of a batch that were run again selectively.

A user who retries the wrong or failed rows selects them by their outcome. Neither the batch with
their new outputs, nor the batch without these rows, shows how good a version is.

The compared rows of a batch are grouped by their version, and by how often a user has had that
version run on them. The largest group stands for the batch. A row of another group is unknown if a
retry has separated it from other rows of its version. Rows that merely first ran under different
versions all count.

Rerunning some rows of an audit biases the remaining sample, so the intervals widen by the share of
the rerun rows. A retry that 0.7 has stored under an unchanged version is not
recognized.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable

from agentraft_ray._batch_table.entry import Entry

UNSELECTED = ("",)
"""The `Entry.earlier_versions` of a row that has run again, but not at a user's request."""

_MAX_VERSIONS = 16
_ANY = "*"  # Version 0.7 did not store the earlier versions of a row.

_Group = tuple[str, int]


def list_versions(entry: Entry) -> tuple[str, ...]:
    """Return the `Entry.earlier_versions` of a row after its present outcome is replaced."""
    return (*entry.earlier_versions, entry.version)[-_MAX_VERSIONS:]


class Reruns:
    """A count of the rows of one batch, by their version and its number of earlier runs.

    The largest group stands for the batch. If all rows have run again, they form one group.

    Args:
        tried: The version and code of an experiment. Its rows in the batch belong to no group.
    """

    def __init__(self, tried: tuple[str, str] | None = None) -> None:
        self._tried = tried
        self._sizes = Counter[_Group]()
        self._earlier = defaultdict[_Group, set[str]](set)  # The earlier versions of their rows.

    def add(self, entries: Iterable[Entry]) -> None:
        """Count further rows."""
        for entry in entries:
            if entry.has_ended and not self.is_tried(entry):
                self._sizes[_group(entry)] += 1
                self._earlier[_group(entry)] |= _list_versions_before_reruns(entry)

    def is_tried(self, entry: Entry) -> bool:
        """Return True if a row already has the version of the experiment."""
        # A first stage makes no row stale, so only an equal id is the same version.
        return (entry.version, entry.code) == self._tried

    def is_selected(self, entry: Entry) -> bool:
        """Return True if a retry has separated a row from other rows of its version."""
        if not (entry.has_ended and self._sizes):
            return False
        [(largest, _)] = self._sizes.most_common(1)
        earlier = _list_versions_before_reruns(entry)
        if _group(entry) == largest and not self.is_tried(entry):
            return False
        has_left_others = any(version in earlier for version, _ in self._sizes)
        was_left = not self._earlier[largest].isdisjoint({entry.version, *earlier})
        return has_left_others or was_left or _ANY in earlier | self._earlier[largest]


def _group(entry: Entry) -> _Group:
    return entry.version, entry.earlier_versions.count(entry.version)


def _list_versions_before_reruns(entry: Entry) -> set[str]:
    if entry.generation and not entry.earlier_versions:
        return {_ANY}
    return set(entry.earlier_versions).difference(UNSELECTED)
