"""Recognizes a row of totals by its formula, which is the same in every language.

In an .xlsx or .ods file, any row whose formula only sums or averages its own column fails, whatever
its label. The total row that a table of an .xlsx file declares is skipped.
"""

import re

from agentraft_ray._files.tables.xlsx_sheets import Position, parse_address

_ADDRESS = r"[A-Z]{1,3}\d{1,9}"
_REFERENCE = re.compile(rf"({_ADDRESS})(?::({_ADDRESS}))?")
_ODS_REFERENCE = re.compile(rf"\[\.({_ADDRESS})(?:(:)\.({_ADDRESS}))?\]")
# A number may be an argument, as in SUBTOTAL(9, ...). Adding one counts rows instead.
_SUM = re.compile(
    rf"(?:(?:SUM|SUBTOTAL|AGGREGATE|AVERAGE|ROUND)\(|{_ADDRESS}+|(?<!\+)\d++(?!\+)|[()+,;:])+"
)
_ODS_TABLE_TOTAL = re.compile(r"SUBTOTAL\(\d+;\[[^.$].*\]\)")  # It names its column.


def sums_own_column(formula: str, position: Position) -> bool:
    """Return True if a formula only adds up, or averages, other rows of its own column.

    >>> [sums_own_column(text, (4, 3)) for text in ("SUM(C2:C3)", "of:=[.C2]+[.C3]", "C3+B4")]
    [True, True, False]
    """
    formula = re.sub(r"^of:=|[$\s]", "", formula)
    if _ODS_TABLE_TOTAL.fullmatch(formula):
        return True
    formula = _ODS_REFERENCE.sub(r"\1\2\3", formula)
    if not _SUM.fullmatch(formula) or len(re.findall(_ADDRESS, formula)) < 2:
        return False
    row, column = position
    for first, last in _REFERENCE.findall(formula):
        (top, left), (bottom, right) = parse_address(first), parse_address(last or first)
        if top <= row <= bottom or not left <= column <= right:
            return False
    return True
