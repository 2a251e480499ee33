"""Checks whether a number that is in no source was computed from numbers that are.

With enough operands, some calculation gives any number. A calculation therefore counts only if it is specific: the same kind of
calculation must fail to explain almost all of the neighbouring values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from decimal import ROUND_HALF_UP, Decimal
from itertools import accumulate, combinations, permutations
from typing import NamedTuple

from agentraft_ray.verifier._mentions import ANY_UNIT, Mention
from agentraft_ray.verifier._sources import Sources
from agentraft_ray.verifier._vocabulary import CURRENCIES

__all__ = ["Amount", "amounts_of", "computed"]

_PERCENT = "concentr-percent"
_MAX_CLAIMS = 32
_MAX_SHOWN = 40  # operands from the output, the nearest ones
_MAX_GIVEN = 2_000  # operands from the sources
_MAX_TERMS = 12  # of which any three may be added
_MAX_COUNT = 366
_MIN_ROUNDED_STEPS = 10  # too many results round to a number with a single digit, so that must be exact
_NEIGHBOURS = 20  # on each side
_MAX_SHOWN_COINCIDENCE, _MAX_GIVEN_COINCIDENCE = 0.25, 0.1  # the share of the neighbours that may be explained too


class Amount(NamedTuple):
    """A number of an output: its absolute value, its units, the value of its last written digit, and its position among the numbers."""

    value: Decimal
    units: frozenset[str]
    step: Decimal
    position: int


def amounts_of(claim: Mention, position: int) -> Iterator[Amount]:
    """Yield each reading of a value as a quantity. Dates, times and codes have none."""
    if not (claim.days or claim.code):
        for written in claim.written:
            if written.is_finite() and written:
                step = Decimal(1).scaleb(min(0, int(written.as_tuple().exponent)))
                yield Amount(abs(written) * claim.size, claim.units - ANY_UNIT, step * claim.size, position)


def computed(unsupported: Sequence[Amount], supported: Iterable[Amount], sources: Sources) -> set[int]:
    """Return the positions of the `unsupported` amounts that follow from `supported` ones, from the sources, or from each other."""
    known, found = list(supported), set[int]()
    pending = list(unsupported) if len(unsupported) <= _MAX_CLAIMS else []
    while pending:
        before = len(found)
        for claim in pending:
            if claim.position not in found and _is_computed(claim, known, sources):
                found.add(claim.position)
                known.append(claim)
        pending = [claim for claim in pending if claim.position not in found] if len(found) > before else []
    return found


def _is_computed(claim: Amount, known: list[Amount], sources: Sources) -> bool:
    shown = sorted(sorted(known, key=lambda one: abs(one.position - claim.position))[:_MAX_SHOWN], key=lambda one: one.position)
    results = set(_results(claim, shown))
    if claim.value >= _MIN_ROUNDED_STEPS * claim.step:
        results = {(value / claim.step).to_integral_value(ROUND_HALF_UP) * claim.step for value in results}
    if _is_specific(claim.value, claim.step, results.__contains__, _MAX_SHOWN_COINCIDENCE):
        return True
    is_quantity = _PERCENT not in claim.units and (claim.units or claim.step < 1)  # a bare integer may be an id or a year
    if not is_quantity or len(given := sources.quantities(claim.units)) > _MAX_GIVEN:
        return False
    last_digit = Decimal(1).scaleb(int(claim.value.normalize().as_tuple().exponent))  # round operands give round results by chance
    totals = sources.totals
    explanations: list[Callable[[Decimal], bool]] = [
        totals.__contains__,
        lambda value: _is_pair(value, {one.value for one in shown if _is_alike(one.units, claim.units)}, given),
        lambda value: _is_pair(value, given, given),
    ]
    return any(_is_specific(claim.value, last_digit, explains, _MAX_GIVEN_COINCIDENCE) for explains in explanations)


def _results(claim: Amount, shown: list[Amount]) -> Iterator[Decimal]:
    """Yield the results, in the unit of `claim`, of one calculation on the amounts that the output shows."""
    terms = [one.value for one in shown if one.units & claim.units]
    if not terms and (not claim.units or not claim.units.isdisjoint(CURRENCIES)):  # "600 + 450 = $1,050"
        terms = [one.value for one in shown if _is_alike(one.units, claim.units)]
    yield from _sums(terms)
    if _PERCENT in claim.units or not claim.units:
        scale = 100 if claim.units else 1
        for one, other in permutations(shown, 2):
            if one.units == other.units or one.units & other.units:
                yield scale * one.value / other.value
                yield scale * abs(one.value - other.value) / other.value
    if _PERCENT in claim.units:
        return
    for factor in shown:
        for term in set(terms):
            if _PERCENT in factor.units:
                yield from (term * share / 100 for share in (factor.value, 100 + factor.value, 100 - factor.value))
            elif _is_factor(factor, claim):
                yield from (term * factor.value, term / factor.value)


def _sums(terms: list[Decimal]) -> Iterator[Decimal]:
    yield from (result for one, other in combinations(terms, 2) for result in (one + other, abs(one - other)))
    yield from (total for start in range(len(terms)) for total in list(accumulate(terms[start:]))[2:])
    if len(terms) <= _MAX_TERMS:
        yield from (sum(three, Decimal(0)) for three in combinations(terms, 3))


def _is_factor(factor: Amount, claim: Amount) -> bool:
    return not factor.units & claim.units and factor.units.isdisjoint(CURRENCIES) and factor.value <= _MAX_COUNT


def _is_alike(units: frozenset[str], others: frozenset[str]) -> bool:
    return not units or not others or bool(units & others)


def _is_pair(value: Decimal, some: Set[Decimal], others: Set[Decimal]) -> bool:
    return any(other != one and other in others for one in some for other in (one + value, abs(one - value)))


def _is_specific(value: Decimal, step: Decimal, explains: Callable[[Decimal], bool], max_coincidence: float) -> bool:
    if not explains(value):
        return False
    reach = min(_NEIGHBOURS, max(2, int(value / step) // 2))  # small numbers are explained more easily than larger ones
    neighbours = [other for distance in range(-reach, reach + 1) if distance and (other := value + distance * step) > 0]
    return sum(map(explains, neighbours)) <= max_coincidence * len(neighbours)
