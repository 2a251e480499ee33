"""The output columns of a batch whose output type changes over time.

A table merges the columns of the latest version and of its rows' versions, so that a renamed field
leaves no empty column forever. Blocks use the columns of all versions, because they need one
schema.
"""

from collections import Counter
from collections.abc import Iterable
from functools import reduce

from agentraft_ray._batch_table.head import Head
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.batch._columns.schema import merge_columns, union


def add_output_type(head: Head, declared: OutputType) -> None:
    """Record the output type of `head.version`. See `merge_columns` for the errors."""
    if not (head.ended or head.outdated or head.counts["running"]):
        head.columns = {}
        head.version_columns = {}
    known = _columns_by_version(head, head.versions)
    head.columns = merge_columns(head.columns, declared)
    known[head.version] = union(known.pop(head.version, {}), merge_columns({}, declared))
    head.version_columns = known


def columns_in_use(head: Head, *, with_gone: bool = False) -> dict[str, str]:
    """Return the columns of the latest version, and of the rows in the latest input.

    Set `with_gone` if the table may also show rows that the latest input lacks.
    """
    if head.outdated and (head.counts["running"] or head.counts["waiting"]):
        return head.columns  # The version of an unfinished row's earlier result is not counted.
    omitted = Counter({} if with_gone else head.gone_versions)
    known = _columns_by_version(head, Counter(head.versions) - omitted)
    used = reduce(union, [*known.values(), *_columns_by_version(head, [head.version]).values()])
    # A named tuple is stored without its names, so the order must not change.
    return {name: used[name] for name in head.columns if name in used}


def _columns_by_version(head: Head, versions: Iterable[str]) -> dict[str, dict[str, str]]:
    ids = (part for version in versions for part in version.split("+"))
    return {version: head.version_columns.get(version, head.columns) for version in ids}
