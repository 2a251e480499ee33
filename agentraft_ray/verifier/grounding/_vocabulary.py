"""Months, weekdays, size words, units and currencies in two dozen languages, from CLDR.

A size word is a multiplier such as "thousand" or "million".
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from decimal import Decimal
from functools import _lru_cache_wrapper, cache, wraps
from typing import Any, NamedTuple, TypeVar

from agentraft_ray._util.extras import require_extra

__all__ = [
    "CURRENCIES",
    "PERCENT",
    "POINTS",
    "Vocabulary",
    "conversions",
    "folded",
    "names_of_place",
    "size_of",
    "vocabulary",
]

_T = TypeVar("_T")

# If two languages disagree about a word, the later one wins, so a billion is 10**9.
_LANGUAGES = "ko ja zh el tr uk ru ro hu fi nb da sv cs pl nl pt it es fr de en_GB en".split()
# Languages that put the noun first, as in "dollars des États-Unis" instead of "US dollars".
_NOUN_FIRST = frozenset("uk ru ro cs pl pt it es fr".split())
# Languages whose month abbreviations are not ordinary words in the other languages.
_ABBREVIATED = frozenset("uk ru pl nl pt it es fr de en".split())

_MAIN_CURRENCIES = (
    "EUR USD GBP CHF JPY CNY INR RUB UAH BRL KRW TRY PLN CZK HUF RON SEK NOK DKK CAD AUD MXN"
).split()
# These currencies are recognized by their English names only.
_MORE_CURRENCIES = (
    "AED ARS CLP COP EGP HKD IDR ILS KES MYR NGN NZD PHP PKR QAR SAR SGD THB TWD VND ZAR".split()
)
CURRENCIES = (*_MAIN_CURRENCIES, *_MORE_CURRENCIES)
PERCENT, POINTS = "concentr-percent", "concentr-percentage-point"
_UNITS = {
    "length": "kilometer meter centimeter millimeter mile yard foot inch nautical-mile",
    "area": "square-kilometer hectare square-meter square-centimeter acre square-foot square-mile",
    "volume": (
        "cubic-meter liter deciliter centiliter milliliter cubic-centimeter gallon pint cup "
        "tablespoon teaspoon fluid-ounce barrel"
    ),
    "mass": "ton tonne kilogram gram milligram microgram pound ounce",
    "duration": "century decade year month week day hour minute second millisecond",
    "power": "gigawatt megawatt kilowatt watt horsepower",
    "energy": "kilowatt-hour kilojoule joule kilocalorie",
    "speed": "kilometer-per-hour meter-per-second mile-per-hour knot",
    "temperature": "celsius fahrenheit",
    "electric": "ampere milliampere",
    "frequency": "gigahertz megahertz kilohertz hertz",
    "digital": "terabyte gigabyte megabyte kilobyte gigabit megabit",
    "pressure": "bar hectopascal",
    "angle": "degree",
    "concentr": "percent permille millimole-per-liter",
}
# Everyday spellings and units that CLDR lacks. An underscore stands for a space.
_SPELLINGS = {
    "mass-microgram": "mcg ug",
    "mass-milligram": "mgs मिलीग्राम",
    "mass-kilogram": "kgs kilo kilos किलोग्राम किलो",
    "mass-gram": "gm gms ग्राम",
    "mass-pound": "lbs",
    "mass-tonne": "metric_ton metric_tons",
    "mass-stone": "stone",
    "length-kilometer": "kms किलोमीटर किमी",
    "length-meter": "mtr mtrs मीटर",
    "length-yard": "yds",
    "length-mile": "मील",
    "length-foot": "फीट फुट",
    "length-micrometer": "μm micron microns micrometer micrometers micrometre micrometres",
    "length-nanometer": "nm nanometer nanometers nanometre nanometres",
    "length-furlong": "furlong furlongs",
    "length-fathom": "fathom fathoms",
    "area-square-foot": "sqft square-foot",
    "area-square-kilometer": "sq_km sqkm qkm",
    "volume-barrel": "bbls bpd",
    "area-square-meter": "sqm sq_m qm",
    "volume-cubic-centimeter": "cc",
    "volume-microliter": "μl μL mcl microliter microliters microlitre microlitres",
    "volume-quart": "qt quart quarts",
    "volume-bushel": "bushel bushels",
    "duration-year": "yr yrs année années",
    "duration-month": "mo mos",
    "duration-week": "wk wks",
    "duration-hour": "hr hrs",
    "duration-minute": "mins",
    "duration-second": "sec secs",
    "energy-watt-hour": "Wh watt-hour watt-hours watt_hours",
    "energy-kilowatt-hour": "kwh KWh kilowatt_hours",
    "energy-megawatt-hour": "MWh megawatt-hour megawatt-hours megawatt_hours",
    "energy-gigawatt-hour": "GWh gigawatt-hour gigawatt-hours gigawatt_hours",
    "energy-terawatt-hour": "TWh terawatt-hour terawatt-hours terawatt_hours",
    "energy-kilocalorie": "calorie calories",
    "speed-kilometer-per-hour": "kph kmh",
    "pressure-psi": "psi pounds_per_square_inch",
    "pressure-kilopascal": "kPa kilopascal kilopascals",
    "bandwidth-kilobit-per-second": "kbps kbit/s kilobits_per_second",
    "bandwidth-megabit-per-second": "mbps mbit/s megabits_per_second",
    "bandwidth-gigabit-per-second": "gbps gbit/s gigabits_per_second",
    "temperature-celsius": "celsius centigrade ºC °_C degrees_c degree_c degrees_centigrade ℃",
    "temperature-fahrenheit": "fahrenheit ºF °_F degrees_f degree_f ℉",
    PERCENT: "pct per_cent por_ciento pour_cent per_cento por_cento प्रतिशत फीसदी ％",
    POINTS: (
        "pp ppt ppts percentage_point percentage_points percentage-point prozentpunkt "
        "prozentpunkte prozentpunkten point_de_pourcentage points_de_pourcentage punto_porcentual "
        "puntos_porcentuales punti_percentuali"
    ),
    "concentr-basis-point": (
        "bp bps basis_point basis_points basis-point basispunkte basispunkten points_de_base "
        "puntos_básicos"
    ),
    "USD": "US$ bucks u.s._dollars",
    "CAD": "C$",
    "SGD": "S$",
    "INR": "Rs",
    "CNY": "RMB renminbi",
}
_MORE_SIZES = {
    word: Decimal(10) ** exponent
    for exponent, words in {
        2: "hundred 百",
        3: "tsd teur keur thousands T€ 千 हजार हज\u093cार",
        5: "lakh lakhs lac lacs लाख",
        6: "millions mn MM mln meur musd मिलियन",
        7: "crore crores करोड\u093c",
        9: "billions bln Md Mds अरब बिलियन",
        12: "trillions tn trn Bio",
    }.items()
    for word in words.split()
}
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
_CENT = "currency-cent"
_CENTS = "p pence cent cents ct centime centimes céntimo céntimos centesimo centesimi".split()
# English words that are months or size words in other languages.
_ENGLISH_TOO = ("set", "out", "ago", "bill", "bin", "bio")
# Units that are ambiguous in everyday use.
_LOOSELY = {"degree": {"temperature-celsius", "temperature-fahrenheit"}, "ton": {"mass-tonne"}}
_SIGNS = frozenset("mtglLWVAsh%")  # other single letters are words, or parts of codes
_AFTERNOON = ("pm", "p.m.", "de la tarde", "de la noche")


class Vocabulary(NamedTuple):
    """Lookup tables from words, normalized by `folded`, to their meanings.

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


def folded(word: str) -> str:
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
    return sizes.get(folded(word)) or sizes.get(word.lower())


def _load_once(load: Callable[[], _T]) -> _lru_cache_wrapper[_T]:
    """Cache the result of `load`, and make concurrent first calls wait for one load.

    With `cache` alone, each of a batch's first hundred verdicts would load its own copy.
    """
    cached, lock = cache(load), threading.Lock()

    @cache
    @wraps(load)
    def load_once() -> _T:
        with lock:
            return cached()

    return load_once


@_load_once
def vocabulary() -> Vocabulary:
    """Load the vocabulary. This takes most of a second, and happens once per process."""
    # An unpickled verifier has skipped the check in its constructor.
    require_extra("Reading values in text", "grounding")
    from babel import Locale  # noqa: PLC0415 - optional dependency, and slow to import
    from babel.dates import get_day_names, get_month_names, get_period_names, get_quarter_names  # noqa: PLC0415

    words = Vocabulary(
        {},
        {},
        {},
        {},
        frozenset(),
        frozenset(),
        {},
        frozenset(name.lower() for name in Locale("en").languages.values()),
    )
    quarters: set[str] = set()
    afternoon = set(_AFTERNOON)
    for language in _LANGUAGES:
        for context in ("format", "stand-alone"):
            for width in ("abbreviated", "wide") if language in _ABBREVIATED else ("wide",):
                words.months.update(
                    (name.rstrip(".").lower(), month)
                    for month, name in get_month_names(width, context, language).items()
                )
                words.weekdays.update(
                    (name.rstrip(".").lower(), day)
                    for day, name in get_day_names(width, context, language).items()
                )
            periods = get_period_names("wide", context, language).items()
            words.minutes.update(
                (name.lower(), 720 if period == "noon" else 0)
                for period, name in periods
                if period in ("noon", "midnight")
            )
            afternoon.update(
                name.replace("\xa0", " ").lower()
                for period, name in periods
                if period.startswith(("pm", "afternoon", "evening"))
            )
        quarters.update(
            re.findall(
                r"[^\W\d_]{5,}",
                " ".join(get_quarter_names("wide", locale=language).values()).lower(),
            )
        )
        words.sizes.update(_sizes(language))
        _add_units(language, words.units)
        _add_currencies(language, words.units)
    words.units.update(dict.fromkeys(_CENTS, frozenset((_CENT,))))
    for word in _ENGLISH_TOO:
        words.months.pop(word, None)
        words.sizes.pop(word, None)
    for unit, spellings in _SPELLINGS.items():
        words.units.update(
            (folded(word.replace("_", " ")), frozenset((unit,))) for word in spellings.split()
        )
    words.sizes.update(_MORE_SIZES)
    return words._replace(quarters=frozenset(quarters), afternoon=frozenset(afternoon))


def names_of_place(name: str) -> frozenset[str]:
    """Return the alternative names of a country, continent or US state.

    These are translations in lower case, or the state's code in upper case.
    """
    return _places().get(name.lower(), frozenset())


@_load_once
def _places() -> dict[str, frozenset[str]]:
    from babel import Locale  # noqa: PLC0415

    by_code: dict[str, set[str]] = {}
    for language in _LANGUAGES:
        for code, name in Locale.parse(language).territories.items():
            by_code.setdefault(code, set()).add(name.lower())
    places = {name: frozenset(names) for names in by_code.values() for name in names}
    for code, name in (state.split(":") for state in _US_STATES.split()):
        places[name] = places.get(name, frozenset()) | {code.upper()}
    return places


def _sizes(language: str) -> dict[str, Decimal]:
    from babel import Locale  # noqa: PLC0415

    found = {}
    formats = Locale.parse(language).compact_decimal_formats
    for patterns in (*formats["short"].values(), *formats["long"].values()):
        for power, pattern in patterns.items():
            digits, _, word = pattern.pattern.replace("'", "").replace("\xa0", " ").rpartition("0")
            word = folded(word.strip())
            # A short symbol can mean a thousand in one language and a tonne in another.
            is_sign = len(word) < 3 and word.isascii()
            if word and " " not in word and (language.startswith("en") or not is_sign):
                found[word] = Decimal(power).scaleb(-digits.count("0"))
    return found


def _add_units(language: str, units: dict[str, frozenset[str]]) -> None:
    from babel.localedata import LocaleDataDict, load  # noqa: PLC0415 - much faster than `format_unit`

    patterns = LocaleDataDict(load(language))["unit_patterns"]
    for kind, names in _UNITS.items():
        for name in names.split():
            meant = _LOOSELY.get(name, {f"{kind}-{name}"})
            forms = (
                form
                for length in ("long", "short")
                for form in patterns[f"{kind}-{name}"][length].items()
            )
            for word in {
                folded(pattern.replace("{0}", "").strip())
                for count, pattern in forms
                if count != "per"
            }:
                if word in _SIGNS or len(word) > 1 or not word.isascii():
                    units[word] = units.get(word, frozenset()) | meant
                # CLDR lacks the German dative plural, as in "in drei Jahren".
                if language == "de" and kind == "duration":
                    units.setdefault(f"{word}n", frozenset(meant))


def _add_currencies(language: str, units: dict[str, frozenset[str]]) -> None:
    from babel import Locale  # noqa: PLC0415
    from babel.numbers import get_currency_name, get_currency_symbol  # noqa: PLC0415

    locale = Locale.parse(language)  # parse once, instead of in each call below
    for code in CURRENCIES if language == "en" else _MAIN_CURRENCIES:
        symbol = get_currency_symbol(code, locale)
        names = [re.split(r"[\s-]", get_currency_name(code, count, locale)) for count in (1, 2, 5)]
        # Add full names, such as "Canadian dollars".
        units.update(
            (folded(" ".join(name)), frozenset((code,))) for name in names if len(name) > 1
        )
        for word in {
            code,
            symbol,
            symbol[-1],
            *(name[0 if language in _NOUN_FIRST else -1] for name in names),
        }:
            if len(word) > 1 or (word not in ".," and not (word.isalnum() and word.isascii())):
                units[folded(word)] = units.get(folded(word), frozenset()) | {code}


@cache
def conversions(unit: str) -> tuple[tuple[str, Decimal], ...]:
    """Return ``(other unit, factor)`` for each unit that `unit` can be converted to."""
    if unit == _CENT:
        return tuple((currency, Decimal("0.01")) for currency in CURRENCIES)
    if unit in CURRENCIES:
        return ((_CENT, Decimal(100)),)
    if unit in (PERCENT, POINTS):
        return (("concentr-basis-point", Decimal(100)),)
    if unit == "concentr-basis-point":
        return ((POINTS, Decimal("0.01")), (PERCENT, Decimal("0.01")))
    kind, _, name = unit.partition("-")
    if not name or kind in ("temperature", "concentr", "angle"):
        return ()
    measured = _registry().Quantity(Decimal(1), _in_pint(name))
    names = {
        *_UNITS.get(kind, "").split(),
        *(spelling.partition("-")[2] for spelling in _SPELLINGS if spelling.startswith(f"{kind}-")),
    }
    others = sorted(names - {name})
    return tuple((f"{kind}-{other}", measured.to(_in_pint(other)).magnitude) for other in others)


@_load_once
def _registry() -> Any:
    import pint  # noqa: PLC0415 - slow to import, and rarely needed

    return pint.UnitRegistry(non_int_type=Decimal)


def _in_pint(name: str) -> str:
    """Convert a CLDR unit name, such as `square-kilometer`, to a Pint expression."""
    name = re.sub(
        r"(square|cubic)-(\w+)",
        lambda found: f"{found[2]}**{2 if found[1] == 'square' else 3}",
        name,
    )
    # Pint's barrel has 31.5 gallons.
    name = {"tonne": "metric_ton", "barrel": "oil_barrel", "decade": "decayear"}.get(name, name)
    return name.replace("-per-", "/").replace("watt-", "watt*").replace("-", "_")
