"""Write the grounding vocabulary, from CLDR (through Babel), Pint and the lists in this file.

Run `make vocabulary` after editing this file or upgrading either library. Loading the libraries
for a verdict would take over a second in every process.
"""

import json
import re
from decimal import Decimal

import pint
from babel import Locale
from babel.dates import get_day_names, get_month_names, get_period_names, get_quarter_names
from babel.localedata import LocaleDataDict, load
from babel.numbers import get_currency_name, get_currency_symbol

from agentraft_ray.verifier.grounding._vocabulary import (
    CENT,
    CURRENCIES,
    DATA,
    MAIN_CURRENCIES,
    PERCENT,
    POINTS,
    Vocabulary,
    fold_word,
)

# If two languages disagree about a word, the later one wins, so a billion is 10**9.
_LANGUAGES = "ko ja zh el tr uk ru ro hu fi nb da sv cs pl nl pt it es fr de en_GB en".split()
# Languages that put the noun first, as in "dollars des États-Unis" instead of "US dollars".
_NOUN_FIRST = frozenset("uk ru ro cs pl pt it es fr".split())
# Languages whose month abbreviations are not ordinary words in the other languages.
_ABBREVIATED = frozenset("uk ru pl nl pt it es fr de en".split())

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
_CENTS = "p pence cent cents ct centime centimes céntimo céntimos centesimo centesimi".split()
# English words that are months or size words in other languages.
_ENGLISH_TOO = ("set", "out", "ago", "bill", "bin", "bio")
# Units that are ambiguous in everyday use.
_LOOSELY = {"degree": {"temperature-celsius", "temperature-fahrenheit"}, "ton": {"mass-tonne"}}
_SIGNS = frozenset("mtglLWVAsh%")  # other single letters are words, or parts of codes
_AFTERNOON = ("pm", "p.m.", "de la tarde", "de la noche")


def _words() -> Vocabulary:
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
    words.units.update(dict.fromkeys(_CENTS, frozenset((CENT,))))
    for word in _ENGLISH_TOO:
        words.months.pop(word, None)
        words.sizes.pop(word, None)
    for unit, spellings in _SPELLINGS.items():
        words.units.update(
            (fold_word(word.replace("_", " ")), frozenset((unit,))) for word in spellings.split()
        )
    words.sizes.update(_MORE_SIZES)
    return words._replace(quarters=frozenset(quarters), afternoon=frozenset(afternoon))


def _territories() -> dict[str, set[str]]:
    by_code: dict[str, set[str]] = {}
    for language in _LANGUAGES:
        for code, name in Locale.parse(language).territories.items():
            by_code.setdefault(code, set()).add(name.lower())
    return by_code


def _sizes(language: str) -> dict[str, Decimal]:
    found = {}
    formats = Locale.parse(language).compact_decimal_formats
    for patterns in (*formats["short"].values(), *formats["long"].values()):
        for power, pattern in patterns.items():
            digits, _, word = pattern.pattern.replace("'", "").replace("\xa0", " ").rpartition("0")
            word = fold_word(word.strip())
            # A short symbol can mean a thousand in one language and a tonne in another.
            is_sign = len(word) < 3 and word.isascii()
            if word and " " not in word and (language.startswith("en") or not is_sign):
                found[word] = Decimal(power).scaleb(-digits.count("0"))
    return found


def _add_units(language: str, units: dict[str, frozenset[str]]) -> None:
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
                fold_word(pattern.replace("{0}", "").strip())
                for count, pattern in forms
                if count != "per"
            }:
                if word in _SIGNS or len(word) > 1 or not word.isascii():
                    units[word] = units.get(word, frozenset()) | meant
                # CLDR lacks the German dative plural, as in "in drei Jahren".
                if language == "de" and kind == "duration":
                    units.setdefault(f"{word}n", frozenset(meant))


def _add_currencies(language: str, units: dict[str, frozenset[str]]) -> None:
    locale = Locale.parse(language)  # parse once, instead of in each call below
    for code in CURRENCIES if language == "en" else MAIN_CURRENCIES:
        symbol = get_currency_symbol(code, locale)
        names = [re.split(r"[\s-]", get_currency_name(code, count, locale)) for count in (1, 2, 5)]
        # Add full names, such as "Canadian dollars".
        units.update(
            (fold_word(" ".join(name)), frozenset((code,))) for name in names if len(name) > 1
        )
        for word in {
            code,
            symbol,
            symbol[-1],
            *(name[0 if language in _NOUN_FIRST else -1] for name in names),
        }:
            if len(word) > 1 or (word not in ".," and not (word.isalnum() and word.isascii())):
                units[fold_word(word)] = units.get(fold_word(word), frozenset()) | {code}


def _factors() -> dict[str, dict[str, Decimal]]:
    registry = pint.UnitRegistry(non_int_type=Decimal)
    names = {kind: set(units.split()) for kind, units in _UNITS.items()}
    for kind, name in (unit.split("-", 1) for unit in _SPELLINGS if "-" in unit):
        names.setdefault(kind, set()).add(name)
    return {
        f"{kind}-{name}": {
            f"{kind}-{other}": registry.convert(Decimal(1), _in_pint(name), _in_pint(other))
            for other in sorted(names[kind] - {name})
        }
        for kind in sorted(names.keys() - {"temperature", "concentr", "angle"})
        for name in sorted(names[kind])
    }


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


def _json(value: object) -> str:
    return json.dumps(
        value,
        ensure_ascii=False,
        default=lambda item: str(item) if isinstance(item, Decimal) else sorted(item),
    )


def _lines(table: dict[str, object]) -> str:
    """Return a table as JSON with one entry per line, so that changes are easy to review."""
    entries = (f"{_json(key)}: {_json(table[key])}" for key in sorted(table))
    return "{\n" + ",\n".join(entries) + "\n}"


def files() -> dict[str, str]:
    """Return the text of each generated file."""
    words = (_lines(table) if isinstance(table, dict) else _json(table) for table in _words())
    places = (_json(names) for names in _territories().values())
    return {
        "words.json": "[\n" + ",\n".join(words) + "\n]\n",
        "places.json": "[\n" + ",\n".join(places) + "\n]\n",
        "factors.json": _lines(_factors()) + "\n",
    }


if __name__ == "__main__":
    for file, text in files().items():
        (DATA / file).write_text(text, encoding="utf-8")
