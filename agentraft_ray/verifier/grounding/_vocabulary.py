"""Months, weekdays, size words, units and currencies in two dozen languages, from CLDR.

A size word is a multiplier such as "thousand" or "million". `make vocabulary` generates the tables.
"""

import threading
from collections.abc import Callable
from decimal import Decimal
from functools import _lru_cache_wrapper, cache, wraps
from pathlib import Path
from typing import NamedTuple

import msgspec

from agentraft_ray._util.extras import require_extra

DATA = Path(__file__).with_name("data")

MAIN_CURRENCIES = (
    "EUR USD GBP CHF JPY CNY INR RUB UAH BRL KRW TRY PLN CZK HUF RON SEK NOK DKK CAD AUD MXN"
).split()
# These currencies are recognized by their English names only.
_MORE_CURRENCIES = (
    "AED ARS CLP COP EGP HKD IDR ILS KES MYR NGN NZD PHP PKR QAR SAR SGD THB TWD VND ZAR".split()
)
CURRENCIES = (*MAIN_CURRENCIES, *_MORE_CURRENCIES)
PERCENT = "concentr-percent"
POINTS = "concentr-percentage-point"
_LONG_SCALE = {"billion": 12, "billions": 12, "trillion": 18, "trillions": 18}
# Exponents of words that differ between languages.
_LOCAL_SIZES = {"de": _LONG_SCALE, "fr": _LONG_SCALE, "en": {"mil": 6}}
_US_STATES = (
    "al:alabama ak:alaska az:arizona ar:arkansas ca:california co:colorado ct:connecticut "
    "de:delaware fl:florida ga:georgia hi:hawaii id:idaho il:illinois in:indiana ia:iowa "
    "ks:kansas ky:kentucky la:louisiana me:maine md:maryland ma:massachusetts mi:michigan "
    "mn:minnesota ms:mississippi mo:missouri mt:montana ne:nebraska nv:nevada oh:ohio ok:oklahoma "
    "or:oregon pa:pennsylvania tn:tennessee tx:texas ut:utah vt:vermont va:virginia wa:washington "
    "wi:wisconsin wy:wyoming us:america usa:america uk:britain"
)
CENT = "currency-cent"


class Vocabulary(NamedTuple):
    """Lookup tables from words, normalized by `fold_word`, to their meanings.

    Units use CLDR names, and currencies use ISO 4217 codes.
    """

    months: dict[str, int]
    weekdays: dict[str, int]
    sizes: dict[str, Decimal]
    units: dict[str, frozenset[str]]
    quarters: frozenset[str]
    afternoon: frozenset[str]
    minutes: dict[str, int]
    languages: frozenset[str]


def fold_word(word: str) -> str:
    """Normalize a word for lookup in the vocabulary.

    Words of up to three letters keep their case, because MW is not mW. Longer words are converted
    to lower case.
    """
    word = word.rstrip(".").replace("\N{MICRO SIGN}", "\N{GREEK SMALL LETTER MU}")
    return word if len(word) <= 3 else word.lower()


def size_of(word: str, language: str = "") -> Decimal | None:
    """Return the value of a size word, such as 1000000 for "million", or None."""
    if exponent := _LOCAL_SIZES.get(language, {}).get(word.lower()):
        return Decimal(10) ** exponent
    sizes = vocabulary().sizes
    return sizes.get(fold_word(word)) or sizes.get(word.lower())


def _load_once[T](load: Callable[[], T]) -> _lru_cache_wrapper[T]:
    """Cache the result of `load`, and make concurrent first calls wait for one load.

    With `cache` alone, each of a batch's first hundred verdicts would load its own copy.
    """
    cached = cache(load)
    lock = threading.Lock()

    @cache
    @wraps(load)
    def load_once() -> T:
        with lock:
            return cached()

    return load_once


@_load_once
def vocabulary() -> Vocabulary:
    """Load the vocabulary, once per process."""
    # An unpickled verifier has skipped the check in its constructor.
    require_extra("Reading values in text", "grounding")
    return msgspec.json.decode((DATA / "words.json").read_bytes(), type=Vocabulary)


def names_of_place(name: str) -> frozenset[str]:
    """Return the alternative names of a country, continent or US state.

    These are translations in lower case, or the state's code in upper case.
    """
    return _places().get(name.lower(), frozenset())


@_load_once
def _places() -> dict[str, frozenset[str]]:
    groups = msgspec.json.decode((DATA / "places.json").read_bytes(), type=list[frozenset[str]])
    places = {name: names for names in groups for name in names}
    for code, name in (state.split(":") for state in _US_STATES.split()):
        places[name] = places.get(name, frozenset()) | {code.upper()}
    return places


@cache
def conversions(unit: str) -> tuple[tuple[str, Decimal], ...]:
    """Return ``(other unit, factor)`` for each unit that `unit` can be converted to."""
    if unit == CENT:
        return tuple((currency, Decimal("0.01")) for currency in CURRENCIES)
    if unit in CURRENCIES:
        return ((CENT, Decimal(100)),)
    if unit in (PERCENT, POINTS):
        return (("concentr-basis-point", Decimal(100)),)
    if unit == "concentr-basis-point":
        return ((POINTS, Decimal("0.01")), (PERCENT, Decimal("0.01")))
    return tuple(_factors().get(unit, {}).items())


@_load_once
def _factors() -> dict[str, dict[str, Decimal]]:
    return msgspec.json.decode(
        (DATA / "factors.json").read_bytes(), type=dict[str, dict[str, Decimal]]
    )
