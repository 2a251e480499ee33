"""The types and the rules for columns that all formats of tables share.

A row that has only numbers after a word such as `Total` fails if it is the last row, or stands
above a footer.

A column that the user names, such as `id_column="id"` or a prompt's `{id}`, also matches `ID`, and
steps receive it as `id`. Two such matches are an error. A row whose cells are all blank is skipped.
"""

import contextlib
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression.zstd import ZstdError
from typing import IO, Any, NamedTuple
from xml.etree.ElementTree import ParseError

from agentraft_ray.errors import AgentRaftError, InvalidConfig

# pyarrow.ArrowInvalid is a ValueError, and a wrong checksum raises OSError.
DAMAGE = (ValueError, EOFError, zlib.error, ZstdError, OSError, ParseError)

_TOTAL = re.compile(r"(?i)\s*((grand )?totals?|sum|(gesamt)?summe|gesamt(ergebnis)?):?\s*")
_AMOUNT = re.compile(r"([-+\d\s.,'%$€£()]|EUR|USD|GBP|CHF)+")
_MAX_FOOTER_ROWS = 5

Records = Iterator[tuple[int, Any]]
"""Records or `Unreadable`s, each with the number of its row in a spreadsheet, or of its line."""


class TableFile(NamedTuple):
    """A file's name, which gives its format, and a function that opens it."""

    name: str
    open: Callable[[], IO[bytes]]


class Unreadable(NamedTuple):
    """A record that cannot be parsed."""

    reason: str
    text: str


class Columns(NamedTuple):
    """The columns that a caller needs.

    Attributes:
        named: Names that a user has given. A column in another letter case takes this spelling.
        is_used: Whether the caller uses a column. The values of others may be null or repeated.
        is_verbatim: Whether to keep the spaces, escapes and blank rows of the file.
    """

    named: tuple[str, ...] = ()
    is_used: Callable[[str], bool] = lambda _: True
    is_verbatim: bool = False

    def spell(self, found: Sequence[str], table: str) -> list[str]:
        """Return the names of a table's columns, or raise InvalidConfig if they are ambiguous."""
        names = list(found)
        for wanted in self.named:
            if wanted in names:
                continue
            alike = [it for it in names if _fold(it) == _fold(wanted) and it not in self.named]
            if len(alike) > 1:
                raise InvalidConfig(
                    f"Only one column of {table} must be named like {wanted!r}, got {alike!r}. "
                    "Use the exact name of one."
                )
            if alike:
                names[names.index(alike[0])] = wanted
        used = [name for name in names if name and self.is_used(name)]
        if len(set(used)) < len(used):
            raise InvalidConfig(f"The columns of {table} must be unique, got {found!r:.500}.")
        return names


def _fold(name: str) -> str:
    return name.strip().casefold()


def is_blank(cells: Iterable[Any]) -> bool:
    """Return True if no cell has a value."""
    return all(cell is None or (isinstance(cell, str) and not cell.strip()) for cell in cells)


def name_cells(rows: Records, header: list[str], table: str, columns: Columns) -> Records:
    """Yield the records for the rows of cells below the header of a spreadsheet."""
    names = columns.spell(header if columns.is_verbatim else [it.strip() for it in header], table)
    # A spreadsheet also saves empty columns, and pandas saves its index without a name.
    unnamed = [] if columns.is_verbatim else [at for at, name in enumerate(names) if not name]
    is_first = True
    for number, cells in rows if columns.is_verbatim else _without_totals(rows, table):
        if isinstance(cells, Unreadable):
            yield number, cells
            continue
        record = dict(zip(names, cells, strict=True))
        if unnamed:
            filled = [at for at in unnamed if not is_blank([cells[at]])]
            # A title may have a second cell, such as a date. The row below it then has the names.
            is_below_title = len(unnamed) == len(names) - 1 or (is_first and _are_names(cells))
            if len(filled) > 1 or (filled and names[0] and is_below_title):
                raise title_error(table, " ".join(filter(None, header)))
            is_first = is_first and is_blank(cells)
            del record[""]
            if filled:
                record = {name: cells[filled[0]] if not name else record[name] for name in names}
        yield number, record


def _are_names(cells: list[Any]) -> bool:
    return all(isinstance(cell, str) and cell[:1].isalpha() for cell in cells)


def _without_totals(rows: Records, table: str) -> Records:
    """Replace a last row of totals by an `Unreadable`, because a step might pay its sum."""
    held: list[tuple[int, Any]] = []  # A row of totals, and the notes below it.
    for number, cells in rows:
        is_readable = not isinstance(cells, Unreadable)
        if held and is_readable:
            filled = sum(not is_blank([cell]) for cell in cells)
            if filled <= 1 and len(held) <= _MAX_FOOTER_ROWS:
                held += [(number, cells)] * filled
                continue
        yield from held
        held = [(number, cells)] if is_readable and _has_totals(cells) else []
        if not held:
            yield number, cells
    if held:
        reason = (
            f"The last row of {table} must be data, got a row of totals. Delete it, or move it up "
            "if it is data."
        )
        yield held[0][0], Unreadable(reason, repr(held[0][1]))
        yield from held[1:]


def _has_totals(cells: list[Any]) -> bool:
    texts = (str(cell) for cell in cells if cell not in (None, ""))
    if not _TOTAL.fullmatch(next(texts, "")):
        return False
    amounts = [*texts]
    return bool(amounts) and all(map(_AMOUNT.fullmatch, amounts))


def title_error(table: str, first_line: str, alternative: str = "") -> InvalidConfig:
    """Return the error for a table whose rows have more values than its first line has names."""
    return InvalidConfig(
        f"The first line of {table} must be a header with a name for each column, got "
        f"{first_line!r:.200}. If it is a title, delete the lines above the header.{alternative}"
    )


@contextlib.contextmanager
def reporting_damage(name: str) -> Iterator[None]:
    """Raise InvalidConfig in place of the errors of reading a file."""
    try:
        yield
    except AgentRaftError:
        raise
    except DAMAGE as error:
        raise InvalidConfig(
            f"The input {name} is unavailable, incomplete or invalid: {error}"
        ) from error
