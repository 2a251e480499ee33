"""Checks that equal numbers in an output and a source also agree in unit and sign."""

import re
from enum import IntEnum
from itertools import takewhile

from agentraft_ray.verifier.grounding._mentions import ANY_UNIT, COMMON_WORDS, Mention
from agentraft_ray.verifier.grounding._vocabulary import CURRENCIES, PERCENT, fold_word, vocabulary


class Support(IntEnum):
    """How well the sources support a value, name or quotation in an output."""

    NONE = 0
    DOUBTFUL = 1
    FULL = 2


_FUNCTION_WORDS = COMMON_WORDS.keys() | set(
    (
        "a an the in on at as or but if so per each every than then when while which who after "
        "before since until into over under about against between during through across via vs "
        "versus were be been had have would can could may should not only also plus minus times x "
        "respectively total compared due more less higher lower off out up down there they he she "
        "i his her their its my your de del en la le un una se al con que à ou o e u et qui sont "
        "était contre entre sobre oder bei nach aus zu statt"
    ).split()
)
_WORDS_AFTER = re.compile(
    r"[ -]?((?:[A-Za-z\u00b5\u00c0-\u024f\u0370-\u04ff]{1,24}(?:/\w{1,8})?[ -]?){1,3})"
)
_PER = re.compile(
    r"(?: ?/ ?| (?:per|pro|par|por|an?|each|every) )([^\W\d_]{1,12})\b(?! (?:ago|earlier|later|"
    r"before|after))| (\w{3,8}ly)\b"
)
_PERIODS = {
    "hourly": "hour",
    "daily": "day",
    "weekly": "week",
    "monthly": "month",
    "yearly": "year",
    "annually": "year",
}
_DECREASE = re.compile(
    r"(?<![^\W_])(?:los[st]|deficit|negativ|minus|below|decreas|declin|drop|f[ae]ll|down|reduc|"
    r"lower|less|shr[aiu]nk|contract|cut|refund|credit|debit|back|sav(?:e|ing)|discount|cheaper|"
    r"differen|ow(?:e|ing)|overdr|short|outflow|used|spen[dt]|pa(?:id|y)|cost|expen|capex|purchas|"
    r"charge|withdr|sent|verlust|fehlbetrag|rückgang|s[aiu]nk|gesunken|unter|perte|baisse|recul|"
    r"déficit|sous|pérdida|caída|cay[óe]|baj|perdita|calo|sotto)",
    re.IGNORECASE,
)
_PROFIT = re.compile(
    r"profit|surplus|earned|positive|net (?:income|earnings|gain)|gewinn|bénéfice|beneficio",
    re.IGNORECASE,
)
_BENCHMARK = re.compile(
    r"\b(?:considered|rule of thumb|benchmark|threshold|ideal(?:ly)?|generally|typically)\b"
)
_BELOW_ZERO = re.compile(r" (?:below|unter null|sous zéro|bajo cero|sotto zero)")
_SENTENCE_END = re.compile(r"[.!?;] |\n")
_CELL_END = re.compile(r"\)?(?: *(?:[\n\t|\d$(—]|\Z)|  )")


def is_cell(number: Mention) -> bool:
    """Return whether a number stands alone, as in a table or in data."""
    return not number.in_words and _CELL_END.match(number.after) is not None


def counted_noun(number: Mention) -> str:
    """Return the stem of the noun that follows a number, or "" if there is none."""
    return next(map(_stem, _words_after(number)), "").removesuffix("e")


def is_decrease(number: Mention) -> bool:
    """Return whether the words around an unsigned number make it negative, as in "a loss of 7"."""
    if any(unit.startswith("temperature") for unit in number.units):
        return bool(
            _BELOW_ZERO.match(number.after)
            or (number.before.endswith(" by ") and _DECREASE.search(number.before))
        )
    return _DECREASE.search(_sentence(number)) is not None


def is_rule_of_thumb(number: Mention) -> bool:
    """Return whether a round number is presented as a general benchmark.

    An example is "a ratio above 1.5 is considered healthy".
    """
    is_round = bool(number.written) and all(
        len(value.normalize().as_tuple().digits) <= 2 for value in number.written
    )
    return (
        is_round and number.units <= {PERCENT} and _BENCHMARK.search(_sentence(number)) is not None
    )


def subject_of(number: Mention) -> set[str]:
    """Return the stems of the content words in the sentence around a number."""
    return stems_of(_sentence(number))


def stems_of(text: str) -> set[str]:
    """Return rough stems of the content words in a text, which are equal for "tax" and "Taxes"."""
    return {
        word[:5].rstrip("es")
        for word in re.findall(r"[^\W\d_]{3,}", text.lower())
        if word not in _FUNCTION_WORDS
    }


def sign_support(claim: Mention, stated: Mention, *, is_negative: bool) -> Support:
    """Return how well source number `stated` supports `claim`, which has the opposite sign."""
    if is_decrease(stated if is_negative else claim):
        return Support.FULL
    if (
        is_negative
        or claim.is_field
        or any(unit.startswith("temperature") for unit in claim.units | stated.units)
    ):
        return Support.NONE
    # Financial statements put parentheses around any amount that is subtracted, and prose repeats
    # it without a sign.
    subject = re.split(r"[\d\n/]", claim.before)[-1][-40:] + claim.after[:12]
    return (
        Support.FULL if stated.is_accounting and not _PROFIT.search(subject) else Support.DOUBTFUL
    )


def unit_support(claim: Mention, stated: Mention) -> Support:
    """Return how well the units of two equal numbers, in the output and a source, agree.

    A number without a unit or noun agrees with any unit.
    """
    units = claim.units - ANY_UNIT
    stated_units = stated.units - ANY_UNIT
    if units and stated_units:
        return _rate_support(claim, stated) if units & stated_units else Support.NONE
    if units or stated_units:
        return _known_with_unknown(*((claim, stated) if units else (stated, claim)))
    words = _words_after(claim)
    others = _words_after(stated)
    if (
        not words
        or not others
        or {_stem(word) for word in words} & {_stem(word) for word in others}
    ):
        return Support.FULL
    if _is_symbol(words[0]) and _is_symbol(others[0]):
        return Support.NONE
    for short, long in ((words, stated.after), (others, claim.after)):
        if _is_symbol(short[0]) and len(short) == 1:
            return (
                Support.FULL if _abbreviates(short[0], long.lstrip(" -")[:30]) else Support.DOUBTFUL
            )
    return Support.FULL  # two nouns may be synonyms


def _rate_support(claim: Mention, stated: Mention) -> Support:
    """Compare the denominators of two rates.

    A time period is often implied, but "5 mg" is not "5 mg/kg".
    """
    rate = _denominator(claim)
    stated_rate = _denominator(stated)
    if rate and stated_rate:
        return Support.FULL if rate & stated_rate else Support.NONE
    is_dropped = (
        bool(stated_rate)
        and claim.units.isdisjoint(CURRENCIES)
        and not any(unit.startswith("duration") for unit in stated_rate)
    )
    return Support.DOUBTFUL if is_dropped else Support.FULL


def _known_with_unknown(known: Mention, other: Mention) -> Support:
    words = _words_after(other)
    units = vocabulary().units
    # The unit may follow an adjective, as in "5 business days".
    if not words or any(units.get(fold_word(word), frozenset()) & known.units for word in words):
        return Support.FULL
    if len(words[0]) == 1:  # A single letter after a number is a unit, as in "98.9 F".
        return (
            Support.FULL
            if re.search(rf"[\d\W]{words[0]}", known.text, re.IGNORECASE)
            else Support.DOUBTFUL
        )
    if _is_symbol(words[0]):
        return Support.NONE
    is_inflected = any(
        words[0].startswith(word[:4]) for word in re.findall(r"[^\W\d_]{3,}", known.text.lower())
    )
    is_same_noun = {_stem(word) for word in words} & {_stem(word) for word in _words_after(known)}
    return Support.FULL if is_inflected or is_same_noun else Support.DOUBTFUL


def _words_after(number: Mention) -> list[str]:
    """Return the words that may name the unit of a number, or the things that it counts."""
    found = None if number.is_year else _WORDS_AFTER.match(number.after)
    words = list(
        takewhile(
            lambda word: word.lower() not in _FUNCTION_WORDS,
            found[1].replace("-", " ").split() if found else (),
        )
    )
    return (
        words
        if words
        and (words[0].islower() or _is_symbol(words[0]))
        and words[0] not in ("st", "nd", "rd", "th", "s")
        else []
    )


def _is_symbol(word: str) -> bool:
    """Return whether a word looks like a unit symbol, such as "IU", "mmol/l" or "rpm"."""
    if "/" in word or word.isupper() or (len(word) == 2 and word.istitle()):
        return len(word.partition("/")[0]) <= 4
    has_no_syllable = (
        word.isascii()
        and re.match(r"[^aeiouy]+\Z|([^aeiouyl])\1|[kmnu](?:mol|cal|eq)", word.lower()) is not None
    )
    return len(word) <= 6 and (
        has_no_syllable or word[1:] != word[1:].lower() or word[0] in "\u00b5\u03bc"
    )


def _abbreviates(short: str, long: str) -> bool:
    return re.match(".*".join(map(re.escape, short.lower())), long.lower()) is not None


def _stem(word: str) -> str:
    return (
        word.removesuffix("s")
        if _is_symbol(word) and len(word) <= 2
        else word.lower().removesuffix("s")
    )


def _denominator(number: Mention) -> frozenset[str]:
    found = _PER.match(number.after)
    return (
        vocabulary().units.get(fold_word(found[1] or _PERIODS.get(found[2], "")), frozenset())
        if found
        else frozenset()
    )


def _sentence(number: Mention) -> str:
    return (
        f"{_SENTENCE_END.split(number.before.rstrip())[-1]} "
        f"{_SENTENCE_END.split(number.after)[0][:40]}"
    )
