"""The request and the reply of `RunStore.change_table`."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

BATCH_TABLE_PREFIX = "batch."
DOCUMENT_TABLE = "documents"
BATCH_BUDGET_PREFIX = "batch-budget."
# The reserved fields of a table.
VERSION = ""
JOURNAL = "+"


class TableChange(NamedTuple):
    """A conditional change of a table. The field "" is its version, and "+" is its journal.

    Attributes:
        expected: The values that fields must have. A missing field has the value b"".
        values: The fields to set.
        ceilings: Counters, each with the highest value that it may have before the change. A
            counter is a field with a decimal number, or 0 if it is missing.
        increments: Counters, each with the number to add.
        consumed: The bytes with which the journal must start. They are removed.
        appended: The bytes to add to the end of the journal.
        ttl_s: If the journal is then empty, the table expires after this many seconds without a
            write. 0 means never.
    """

    expected: Mapping[str, bytes]
    values: Mapping[str, bytes]
    ceilings: Sequence[tuple[str, int]] = ()
    increments: Sequence[tuple[str, int]] = ()
    consumed: bytes = b""
    appended: bytes = b""
    ttl_s: int = 0


class TableReply(NamedTuple):
    """The outcome of a `TableChange`.

    Attributes:
        is_applied: Whether all conditions were met. It may be False for a change that was applied,
            and then sent again because the reply was lost.
        version: The version of the table afterwards.
        journal: The journal of the table afterwards.
    """

    is_applied: bool
    version: bytes
    journal: bytes
