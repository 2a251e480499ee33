"""Checks the numbers that an output computes from numbers in its sources.

A calculation that is written out is evaluated. For any other number, the calculation has to be
guessed, and with enough operands some calculation gives any number. A guess therefore counts only
if it is specific: the same kind of calculation must fail to explain almost all of the neighbouring
values.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from decimal import ROUND_HALF_UP, Decimal
from heapq import nlargest
from itertools import accumulate, combinations, groupby, islice, pairwise, permutations, product
from operator import sub
from typing import NamedTuple

from agentraft_ray.verifier.grounding._expressions import (
    Calculation,
    Node,
    Operation,
    calculations,
    evaluate,
    operands_of,
    parts_of,
)
from agentraft_ray.verifier.grounding._index import Row
from agentraft_ray.verifier.grounding._mentions import ANY_UNIT, Mention
from agentraft_ray.verifier.grounding._sources import Sources, last_digit, rounding_range
from agentraft_ray.verifier.grounding._support import (
    Support,
    is_decrease,
    is_rule_of_thumb,
    stems_of,
    subject_of,
)
from agentraft_ray.verifier.grounding._vocabulary import CURRENCIES, PERCENT, POINTS, conversions

_MAX_GUESSES = 64
_MAX_CALCULATIONS = 200  # The maximum number of calculations to check in one text.
# The number of recently computed values to remember, because a claim may repeat them.
_MAX_DERIVED = 500
# If an output has more unsupported claims than this, no calculation is guessed for them.
_MAX_UNSUPPORTED = 256
_MAX_SHOWN = 40  # The number of operands to take from the output, nearest first.
# These numbers of nearest operands are tried first, because a guess with fewer operands is more
# specific.
_NEAREST = (3, 8)
_MAX_GIVEN = 2_000  # The number of operands to take from the sources.
_MAX_TERMS = 12  # A guessed sum may add any three of this many terms.
_MAX_ROWS = 80  # A guessed calculation may combine any two of this many table rows.
_MAX_COLUMNS = 3
_MAX_TABLE_GUESSES = 12
_MAX_COUNT = 366
# Too many results round to a number with a single digit, so that must be exact.
_MIN_ROUNDED_STEPS = 10
_NEIGHBOURS = 20  # The number of neighbouring values to test on each side of a claim.
# The largest fraction of neighbouring values that the same guess may also explain.
_MAX_SHOWN_COINCIDENCE = 0.25
_MAX_GIVEN_COINCIDENCE = 0.1
# The tolerance for a quotient. Models divide correctly to about four digits.
_QUOTIENT_ERROR = Decimal("0.0001")
_ONE = Decimal(1)
_SHARES = frozenset((PERCENT, POINTS))
_RESCALING = frozenset(map(Decimal, (1_000, 1_000_000, 1_000_000_000)))
# Well-known factors, which need no source.
_FACTORS = _RESCALING | frozenset(map(Decimal, (12, 24, 52, 60, 100, 360, 365, 365.25)))
_OPERATOR_BEFORE = re.compile(
    r"(?:[^\s*] \*|[\d)%]\*|[\u00d7/÷·]|\bx|\btimes|\b(?:multipl|divid)\w+[^.\n\d]{0,60} by) "
    r"?[({\[]?\Z",
    re.IGNORECASE,
)
_DIVISION_BEFORE = re.compile(r"(?:[/÷]|\u2215\{|divid\w+[^.\n\d]{0,40} by) ?\Z")
# Excludes Markdown emphasis and rates such as "100/day".
_OPERATOR_AFTER = re.compile(r" [*/](?!\*)|[*/](?=[\d($])| ?(?:[\u00d7÷·]|x )")
_CHOICES: list[Callable[[frozenset[Decimal]], Decimal]] = [
    max,
    lambda values: max(values, key=lambda value: (abs(value), -value)),
    lambda values: min(values, key=lambda value: (abs(value), -value)),
    lambda values: min(values, key=lambda value: (abs(value), value)),
]
_AVERAGE = re.compile(r"average|\bavg|\bmean\b|durchschnitt|moyen|promedio|media", re.IGNORECASE)


@dataclass(eq=False)
class Claim:
    """A value that an output states, with its support in the sources.

    Attributes:
        is_label: Whether the number labels a part of the output, and so is not an operand.
        is_miscalculated: Whether the output gives it as the result of a calculation that has a
            different result.
        unrounded: The exact value before rounding, if the number was computed.
    """

    mention: Mention
    support: Support
    is_label: bool = False
    is_miscalculated: bool = False
    unrounded: Decimal | None = None


class _Amount(NamedTuple):
    """One interpretation of a number: its absolute value, units and precision (`step`)."""

    value: Decimal
    units: frozenset[str]
    step: Decimal
    position: int
    is_rough: bool


class Arithmetic:
    """A checker that marks an output's numbers as supported if they follow from its sources.

    Args:
        scales: The scales that the output or its sources declare for numbers without a size word
            such as "million".
    """

    def __init__(self, claims: Sequence[Claim], sources: Sources, scales: Set[Decimal]) -> None:
        self._claims = claims
        self._positions = {claim: position for position, claim in enumerate(claims)}
        self._sources = sources
        self._scales = {
            *scales,
            *(claim.mention.size for claim in claims if claim.support and claim.mention.size > 1),
        }
        self._derived: dict[tuple[Decimal, frozenset[str]], None] = {}  # an ordered set
        self._guesses = 0

    def check_written(self, text: str, claims: Sequence[Claim]) -> None:
        """Check the calculations written out in `text`. `claims` are the values that it states."""
        at = {claim.mention.start: claim for claim in claims if not claim.mention.in_words}
        has_equation = "=" in text
        has_average = len(claims) > 1 and _AVERAGE.search(text) is not None
        for claim in claims:
            if claim.support is not Support.FULL and _is_constant(
                claim.mention, has_equation=has_equation, has_average=has_average
            ):
                claim.support = Support.FULL
                claim.is_label = True
        if len(at) > 1:
            for calculation in calculations(text, (claim.mention for claim in at.values()))[
                :_MAX_CALCULATIONS
            ]:
                self._check(calculation, at)

    def check_others(self) -> None:
        """Check the output's numbers for which no calculation is written out.

        A number gains support if it repeats a computed value or matches a guessed calculation.
        """
        self._explain_all()
        shows_work = sum(_is_operand(claim) for claim in self._claims) > 1
        pending = [
            claim
            for claim in self._claims
            if not claim.support and not claim.is_miscalculated and _may_be_result(claim.mention)
        ]
        if len(pending) <= _MAX_TABLE_GUESSES:
            for claim in pending:
                limit = 0 if shows_work else _MAX_SHOWN_COINCIDENCE
                if self._may_follow_from_table(claim, limit) or (
                    not shows_work and self._may_follow_from_few(claim)
                ):
                    # The match may be a coincidence, because the output omits its operands.
                    claim.support = Support.DOUBTFUL
        if any(claim.support for claim in pending):
            self._explain_all()

    def _may_follow_from_table(self, claim: Claim, max_coincidence: float) -> bool:
        """Return whether a calculation on two cells of a source table gives the stated number.

        Rows that the number's sentence names are tried first, because a match there is more
        specific.
        """
        rows = [row for index in self._sources.indexes for row in index.rows]
        subject = subject_of(claim.mention)
        named = [row for row in rows if subject & stems_of(row.label)]
        scales = self._sources.scales or {_ONE, claim.mention.size}
        return any(
            0 < len(some) <= _MAX_ROWS
            and _is_among(amount, _table_results(amount, some, rows, scales), max_coincidence)
            for some, amount in product((named, rows), self._amounts(claim, has_sizes=True))
        )

    def _may_follow_from_few(self, claim: Claim) -> bool:
        """Return whether one calculation on the sources' numbers gives the stated number.

        This applies only if the sources contain few numbers.
        """
        numbers = (
            mention
            for index in self._sources.indexes
            for mention in index.mentions
            if mention.written and not mention.is_year
        )
        few = list(islice(numbers, _MAX_TERMS + 1))
        given = [
            amount
            for position, operand in enumerate(few)
            for amount in _amounts(operand, position, has_sizes=True)
        ]
        return len(few) <= _MAX_TERMS and any(
            _is_among(
                candidate, _results(candidate, given, is_average=False), _MAX_GIVEN_COINCIDENCE
            )
            for candidate in self._amounts(claim, has_sizes=True)
        )

    def _explain_all(self) -> None:
        pending = [
            claim
            for claim in self._claims
            if claim.support is not Support.FULL and not claim.is_miscalculated
        ]
        while 0 < len(pending) <= _MAX_UNSUPPORTED:
            left = [claim for claim in pending if not self._explain(claim)]
            pending = left if len(left) < len(pending) else []

    def _check(self, calculation: Calculation, at: dict[int, Claim]) -> None:
        expression = calculation.expression
        numbers = operands_of(expression)
        # "365/12" is one claim and two operands.
        for start, parts in groupby(numbers, lambda number: number.start):
            at[start].support = min(
                self._operand_support(number, at[start], expression) for number in parts
            )
        is_grounded = all(at[number.start].support for number in numbers)
        units = frozenset[str]().union(*(result.units - ANY_UNIT for result in calculation.results))
        for result in calculation.results:
            claim = at[result.start]
            support, unrounded = self._result_support(expression, result, at)
            if support and is_grounded and _has_unit_of(result, expression):
                claim.support = max(claim.support, support)
                claim.unrounded = unrounded
                self._derive(claim)
            elif not support and calculation.is_aside and claim.support:
                claim.support = Support.DOUBTFUL
            elif not support and calculation.is_certain:
                claim.support = Support.NONE
                claim.is_miscalculated = True
        if is_grounded:
            for part, reading in product(_steps(expression), _readings(expression, at)):
                self._derived[
                    abs(evaluate(part, reading)), units if part is expression else frozenset()
                ] = None

    def _operand_support(self, number: Mention, claim: Claim, expression: Operation) -> Support:
        """Return how well the sources support an operand of a calculation.

        The operand may omit its sign or a size word such as "million".
        """
        if claim.is_miscalculated:
            return claim.support
        if claim.support is Support.FULL:
            # Call this for its side effect: it records the value before rounding.
            self._repeats(claim)
            return claim.support
        written = {abs(value) for value in number.written}
        earlier = (other for other in self._claims[: self._positions[claim]] if other.support)
        is_shown = number.size == 1 and any(
            written & set(map(abs, other.mention.written)) for other in earlier
        )
        if is_shown or _is_structural(number, expression) or self._sources.has_unsized(number):
            return Support.FULL
        if number is claim.mention:
            is_supported = bool(self._explain(claim))
        else:
            is_supported = self._repeats(Claim(number, Support.NONE))
        if is_supported:
            return Support.FULL
        return max(
            claim.support,
            self._sources.support(
                number._replace(written=frozenset((*written, *(-value for value in written))))
            ),
        )

    def _result_support(
        self, expression: Operation, result: Mention, at: dict[int, Claim]
    ) -> tuple[Support, Decimal | None]:
        """Return how well an expression supports its stated result, and the unrounded value."""
        best: tuple[Support, Decimal | None] = (Support.NONE, None)
        operators = {part.operator for part in parts_of(expression) if isinstance(part, Operation)}
        is_rounded = any(
            at[number.start].unrounded not in (None, *map(abs, number.written))
            for number in operands_of(expression)
        )
        is_exact = operators <= {"+", "-", "*"} and not is_rounded
        for (value, support), written in product(
            self._values_as(result, expression, at), result.written
        ):
            if _rounds_to(abs(value), abs(written), result, is_exact=is_exact):
                has_sign = (value < 0) == (written < 0) or (value < 0 and is_decrease(result))
                best = max(
                    best,
                    (support if has_sign else Support.DOUBTFUL, abs(value)),
                    key=lambda pair: pair[0],
                )
        return best

    def _values_as(
        self, result: Mention, expression: Operation, at: dict[int, Claim]
    ) -> Iterator[tuple[Decimal, Support]]:
        """Yield the expression's possible values in the result's unit and scale."""
        numbers = operands_of(expression)
        sizes = {number.size for number in numbers} - {_ONE}
        units = {unit for number in numbers for unit in number.units - ANY_UNIT}
        factors = {
            _ONE,
            *(
                factor
                for unit in units
                for other, factor in conversions(unit)
                if other in result.units
            ),
        }
        is_quotient = any(
            isinstance(part, Operation) and part.operator in "/^" for part in parts_of(expression)
        )
        if result.units & _SHARES or (
            is_quotient and not result.units - ANY_UNIT and result.size == 1
        ):
            factors.add(Decimal(100))
        is_rescaled = any(number.written & _RESCALING for number in numbers)
        for reading, factor in product(_readings(expression, at), factors):
            value = evaluate(expression, reading) * factor
            if reading.has_sizes:
                yield value / result.size, Support.FULL
            elif is_rescaled or (len(sizes) == 1 and result.size in (1, *sizes)):
                yield value, Support.FULL
            if not sizes and result.size > 1:
                yield from ((value * scale / result.size, Support.FULL) for scale in self._scales)
                yield value, Support.DOUBTFUL
            elif len(sizes) > 1 and result.size == 1 and reading.has_sizes:
                yield from ((value / scale, Support.FULL) for scale in sizes)

    def _derive(self, claim: Claim) -> None:
        number = claim.mention
        for value in (*map(abs, number.written), *filter(None, [claim.unrounded])):
            self._derived[value * number.size, number.units - ANY_UNIT] = None
            if number.size > 1:
                self._derived[value, frozenset()] = None

    def _repeats(self, claim: Claim) -> bool:
        """Return whether a stated number repeats a computed value, and store it in `unrounded`.

        The number may be rounded or use a different scale.
        """
        number = claim.mention
        own = number.units - ANY_UNIT
        factors = [
            1 / number.size,
            *(scale / number.size for scale in self._scales if number.size > 1),
        ]
        factors += [Decimal(100)] if own & _SHARES else []
        for (value, units), factor, written in product(
            islice(reversed(self._derived), _MAX_DERIVED), factors, map(abs, number.written)
        ):
            may_round = (
                written >= _MIN_ROUNDED_STEPS * last_digit(written)
                or number.is_rough
                or written < 1
            )
            is_same = value * factor == written or (
                may_round and _rounds_to(value * factor, written, number, is_exact=True)
            )
            if is_same and (
                not units or not own or units & own or (units & _SHARES and own & _SHARES)
            ):
                claim.unrounded = claim.unrounded or value * factor
                return True
        return False

    def _explain(self, claim: Claim) -> bool:
        if (
            claim.support is not Support.FULL
            and claim.mention.written
            and not claim.mention.is_year
        ):
            if self._repeats(claim):
                claim.support = Support.FULL
            elif self._guess(claim):
                claim.support = Support.FULL
                self._derive(claim)
        return claim.support is Support.FULL

    def _guess(self, claim: Claim) -> bool:
        self._guesses += 1
        # A guess must not hide a wrong unit.
        is_doubted = claim.support is Support.DOUBTFUL and not is_rule_of_thumb(claim.mention)
        if (
            self._guesses > _MAX_GUESSES
            or is_doubted
            or (claim.mention.code and not claim.mention.units)
        ):
            return False
        known = [
            other
            for other in self._claims
            if other.support and not other.is_label and not other.mention.is_year
        ]
        sizes = {
            operand.mention.size
            for operand in (claim, *known)
            if operand.mention.units.isdisjoint(_SHARES)
        }
        is_average = _AVERAGE.search(claim.mention.before + claim.mention.after) is not None
        readings = [True]
        if len(sizes) == 2 and 1 in sizes and max(sizes) in self._sources.scales:
            readings.append(False)
        for has_sizes in readings:
            shown = [
                amount for other in known for amount in self._amounts(other, has_sizes=has_sizes)
            ]
            if any(
                _is_computed(candidate, shown, self._sources, is_average=is_average)
                for candidate in self._amounts(claim, has_sizes=has_sizes)
            ):
                return True
        return False

    def _amounts(self, claim: Claim, *, has_sizes: bool) -> Iterator[_Amount]:
        return _amounts(claim.mention, self._positions[claim], has_sizes=has_sizes)


def _amounts(number: Mention, position: int, *, has_sizes: bool) -> Iterator[_Amount]:
    size = number.size if has_sizes else _ONE
    for written in {
        abs(value)
        for value in number.written
        if value.is_finite() and value and not number.text.count("/")
    }:
        yield _Amount(
            written * size,
            number.units - ANY_UNIT,
            last_digit(written) * size,
            position,
            number.is_rough,
        )


@dataclass(frozen=True, slots=True)
class _Reading:
    """One interpretation of the ambiguous numbers in an expression.

    Attributes:
        has_sizes: Whether to apply size words such as "million". Writers often drop them in the
            middle of a calculation.
        is_fraction: Whether to read 5% as 0.05 instead of 5.
        choose: Selects among the readings of an ambiguous number, such as (1,577).
        unrounded: The exact values of rounded intermediate results, by their position in the text.
    """

    has_sizes: bool
    is_fraction: bool
    choose: Callable[[frozenset[Decimal]], Decimal]
    unrounded: dict[int, Decimal]

    def __call__(self, number: Mention) -> Decimal:
        value = self.choose(number.written)
        value = self.unrounded.get(number.start, value).copy_sign(value)
        return (
            value
            * (number.size if self.has_sizes else 1)
            / (100 if self.is_fraction and PERCENT in number.units else 1)
        )


def _readings(expression: Operation, at: dict[int, Claim]) -> list[_Reading]:
    numbers = operands_of(expression)
    unrounded = {
        number.start: value
        for number in numbers
        if (value := at[number.start].unrounded) and "/" not in number.text
    }
    sizes = [True, False][: 1 + any(number.size > 1 for number in numbers)]
    fractions = [True, False][: 1 + any(PERCENT in number.units for number in numbers)]
    choices = _CHOICES[: None if any(len(number.written) > 1 for number in numbers) else 1]
    return [
        _Reading(*options)
        for options in product(sizes, fractions, choices, [{}, unrounded][: 1 + bool(unrounded)])
    ]


def _steps(expression: Operation) -> Iterator[Node]:
    """Yield the subexpressions whose values may appear later as intermediate results.

    These include the ``b / c`` of ``a * b / c``.
    """
    for part in parts_of(expression):
        if isinstance(part, Operation):
            yield part
            if isinstance(part.left, Operation) and part.left.operator + part.operator in (
                "*/",
                "**",
                "++",
                "+-",
            ):
                yield Operation(part.operator, part.left.right, part.right)


def _rounds_to(value: Decimal, written: Decimal, number: Mention, *, is_exact: bool) -> bool:
    """Return whether `value` may be written as `written` after rounding.

    A quotient may also be truncated, or be wrong after its fourth digit.
    """
    step = last_digit(written)
    low, high = rounding_range(number, written)
    if low <= value <= high or abs(value - written) <= step / 2:
        return True
    return not is_exact and (
        0 < value - written < step <= written / 10
        or abs(value - written) <= value * _QUOTIENT_ERROR
    )


def _is_constant(number: Mention, *, has_equation: bool, has_average: bool) -> bool:
    """Return whether a number is a well-known constant, such as the 100 of a percentage."""
    if number.size > 1 or not all(
        unit in (PERCENT, *ANY_UNIT) or unit.startswith("duration") for unit in number.units
    ):
        return False
    if number.written & _FACTORS:
        is_days = 365 in number.written and has_equation
        return bool(
            is_days or _OPERATOR_BEFORE.search(number.before) or _OPERATOR_AFTER.match(number.after)
        )
    return bool(
        number.text in ("2", "3", "4", "5")
        and _DIVISION_BEFORE.search(number.before)
        and has_average
    )


def _is_structural(number: Mention, expression: Operation) -> bool:
    """Return whether a number is a small exponent or the term count of an average."""
    if "/" in number.text and number.written & _FACTORS:
        return True
    for part in parts_of(expression):
        if (
            isinstance(part, Operation)
            and part.left is not None
            and number in operands_of(part.right)
        ):
            if part.operator == "^" and max(number.written) <= _MAX_TERMS:
                return True
            if (
                part.operator == "/"
                and part.right == number
                and any(len(operands_of(piece)) in number.written for piece in parts_of(part.left))
            ):
                return True
    return False


def _has_unit_of(result: Mention, expression: Operation) -> bool:
    """Return whether the result's unit is compatible with the operands' units.

    Only sums and differences are checked.
    """
    own = result.units - ANY_UNIT
    units = {unit for number in operands_of(expression) for unit in number.units - ANY_UNIT}
    is_sum = all(
        part.operator in "+-" for part in parts_of(expression) if isinstance(part, Operation)
    )
    return not (is_sum and own and units) or bool(
        own & {*units, POINTS, *(other for unit in units for other, _ in conversions(unit))}
    )


def _is_computed(
    claim: _Amount, known: list[_Amount], sources: Sources, *, is_average: bool
) -> bool:
    nearest = sorted(known, key=lambda operand: abs(operand.position - claim.position))
    # A small integer is easily explained by chance.
    is_precise = claim.value >= 100 * claim.step or claim.step < 1
    likely = (
        nearest
        if is_precise
        else [
            operand
            for operand in nearest
            if operand.units and operand.units.isdisjoint(_SHARES) and claim.units & _SHARES
        ]
    )
    for some in dict.fromkeys(
        (*(tuple(likely[:count]) for count in _NEAREST), tuple(nearest[:_MAX_SHOWN]))
    ):
        shown = sorted(some, key=lambda operand: operand.position)
        if _is_among(claim, _results(claim, shown, is_average=is_average), _MAX_SHOWN_COINCIDENCE):
            return True
    if _is_among(claim, _changes(claim, nearest[: _NEAREST[0]], sources), _MAX_GIVEN_COINCIDENCE):
        return True
    # A bare integer may be an id or a year.
    is_quantity = claim.units.isdisjoint(_SHARES) and (claim.units or claim.step < 1)
    if not is_quantity or len(given := sources.quantities(claim.units)) > _MAX_GIVEN:
        return False
    # Round operands give round results by chance.
    step = _ONE.scaleb(int(claim.value.normalize().as_tuple().exponent))
    alike = {
        operand.value for operand in nearest[:_MAX_SHOWN] if _is_alike(operand.units, claim.units)
    }
    explanations: list[Callable[[Decimal], bool]] = [
        lambda value: any(value in index.totals for index in sources.indexes),
        lambda value: _is_pair(value, alike, given),
        lambda value: _is_pair(value, given, given),
    ]
    return any(
        _is_specific(claim.value, step, explains, _MAX_GIVEN_COINCIDENCE)
        for explains in explanations
    )


def _is_among(claim: _Amount, results: Iterator[Decimal], max_coincidence: float) -> bool:
    if claim.value >= _MIN_ROUNDED_STEPS * claim.step or (claim.is_rough and claim.units & _SHARES):
        results = (
            (value / claim.step).to_integral_value(ROUND_HALF_UP) * claim.step for value in results
        )
    return _is_specific(claim.value, claim.step, set(results).__contains__, max_coincidence)


def _changes(claim: _Amount, shown: list[_Amount], sources: Sources) -> Iterator[Decimal]:
    """Yield the differences between each amount in the output and its neighbours in a source.

    In a table, a neighbour is typically the previous year's value.
    """
    for operand, index in product(shown, sources.indexes):
        for scale in (_ONE, *index.scales):
            for other in index.neighbours.get(operand.value / scale, ()):
                change = abs(operand.value - other * scale)
                if PERCENT in claim.units:
                    yield from (100 * change / operand.value, 100 * change / (other * scale))
                elif claim.units & operand.units:
                    yield change


def _is_operand(claim: Claim) -> bool:
    number = claim.mention
    return bool(
        claim.support
        and not claim.is_label
        and _may_be_result(number)
        and number.units.isdisjoint(_SHARES)
    )


def _may_be_result(number: Mention) -> bool:
    """Return whether a number looks like a percentage, an amount of money or a ratio.

    Counts, years and IDs do not qualify.
    """
    units = number.units - ANY_UNIT
    if units or number.size > 1:
        return bool(number.written) and units <= {PERCENT, *CURRENCIES}
    return any(last_digit(value) < 1 for value in number.written) or (
        bool(number.written) and "," in number.text
    )


def _table_results(
    claim: _Amount, some: list[Row], rows: list[Row], scales: Set[Decimal]
) -> Iterator[Decimal]:
    """Yield differences and ratios between cells in the same table row or column."""
    changes = [pair for row in some for pair in pairwise(row.cells[:_MAX_COLUMNS])]
    # The largest rows are likely totals, such as revenue and total assets.
    totals = nlargest(2, rows, key=lambda row: row.cells[0])
    pairs = product(some, totals[:1] if some is rows else [*some, *totals])
    if PERCENT in claim.units:
        yield from (
            100 * abs(left - other) / base for left, other in changes for base in (left, other)
        )
        yield from (100 * left / other for left, other in _columns(pairs))
    elif not claim.units and claim.value < _MAX_COUNT:
        yield from (left / other for left, other in _columns(pairs))
    else:
        for (first, other), scale in product(_columns(combinations(some, 2)), scales):
            yield from ((first + other) * scale, abs(first - other) * scale)
        yield from (abs(left - other) * scale for (left, other), scale in product(changes, scales))


def _columns(pairs: Iterable[tuple[Row, Row]]) -> Iterator[tuple[Decimal, Decimal]]:
    return (
        cells
        for first, other in pairs
        if first is not other
        for cells in zip(first.cells[:_MAX_COLUMNS], other.cells, strict=False)
    )


def _results(claim: _Amount, shown: list[_Amount], *, is_average: bool) -> Iterator[Decimal]:
    """Yield the result of every single calculation on `shown`, in the unit of `claim`."""
    terms = [
        operand.value
        for operand in shown
        if operand.units & claim.units or (POINTS in claim.units and PERCENT in operand.units)
    ]
    if "concentr-basis-point" in claim.units:
        terms += [100 * operand.value for operand in shown if PERCENT in operand.units]
    # Terms may omit the currency, as in "600 + 450 = $1,050".
    if not terms and (not claim.units or not claim.units.isdisjoint(CURRENCIES)):
        terms = [operand.value for operand in shown if _is_alike(operand.units, claim.units)]
    yield from _sums(terms)
    if is_average:
        yield from (
            total / count
            for start in range(len(terms))
            for count, total in enumerate(accumulate(terms[start:]), 1)
            if count > 1
        )
    if PERCENT in claim.units or not claim.units:
        yield from _ratios(shown, is_percent=bool(claim.units))
    if claim.units & _SHARES:
        return
    for factor in shown:
        for term in set(terms):
            if PERCENT in factor.units:
                yield from (
                    term * share / 100
                    for share in (factor.value, 100 + factor.value, 100 - factor.value)
                )
            elif _is_factor(factor, claim):
                yield from (term * factor.value, term / factor.value)


def _ratios(shown: list[_Amount], *, is_percent: bool) -> Iterator[Decimal]:
    """Yield the ratios of comparable amounts, and for a percentage their relative changes too."""
    scale = 100 if is_percent else 1
    for first, other in permutations(shown, 2):
        if (
            first.units == other.units
            or first.units & other.units
            or (_is_alike(first.units, other.units) and min(first.value, other.value) > _MAX_COUNT)
        ):
            yield scale * first.value / other.value
            if is_percent:
                yield scale * abs(first.value - other.value) / other.value


def _sums(terms: list[Decimal]) -> Iterator[Decimal]:
    yield from (
        result
        for first, other in combinations(terms, 2)
        for result in (first + other, abs(first - other))
    )
    yield from (
        total for start in range(len(terms)) for total in list(accumulate(terms[start:]))[2:]
    )
    if len(terms) <= _MAX_TERMS:
        yield from (
            rest
            for start in range(len(terms))
            for rest in list(accumulate(terms[start:], sub))[2:]
            if rest > 0
        )
        yield from (sum(three, Decimal(0)) for three in combinations(terms, 3))


def _is_factor(factor: _Amount, claim: _Amount) -> bool:
    return (
        not factor.units & claim.units
        and factor.units.isdisjoint(CURRENCIES)
        and factor.value <= _MAX_COUNT
    )


def _is_alike(units: frozenset[str], others: frozenset[str]) -> bool:
    return not units or not others or bool(units & others)


def _is_pair(value: Decimal, some: Set[Decimal], others: Set[Decimal]) -> bool:
    return any(
        other != operand and other in others
        for operand in some
        for other in (operand + value, abs(operand - value))
    )


def _is_specific(
    value: Decimal, step: Decimal, explains: Callable[[Decimal], bool], max_coincidence: float
) -> bool:
    if not explains(value):
        return False
    # Small numbers are explained more easily than larger ones.
    reach = min(_NEIGHBOURS, max(2, int(value / step) // 2))
    neighbours = [
        other
        for distance in range(-reach, reach + 1)
        if distance and (other := value + distance * step) > 0
    ]
    return sum(map(explains, neighbours)) <= max_coincidence * len(neighbours)
