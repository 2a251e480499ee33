"""Splits text into the word stems by which outputs are compared with their sources."""

import functools
import re
import unicodedata

from agentraft_ray.verifier._function_words import FUNCTION_WORDS

_STEM_CHARS = 5

# Python's \w excludes combining marks, which are the vowels of Indic scripts.
_MARKS = "\u0300-\u036f\u0610-\u061a\u064b-\u065f\u0900-\u0963\u0970-\u0dff"
# In scripts without spaces, each character counts as a word.
_UNSPACED = "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff"
WORD = re.compile(rf"\d+(?:[.,]\d+)*|[{_UNSPACED}]|(?:[^\W\d_{_UNSPACED}]|[{_MARKS}])+")
CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")
_SUFFIX = re.compile(r"(?<=...)(?:ing|ed|ies|es|en|[sey])$|(?<=..)[\u0901\u0902\u093e-\u094c]+$")
_NUMBER_PADDING = re.compile(r"^0+(?=\d)|[.,]0{1,2}$|[.,](?=\d{3}(?!\d))")


def words(text: str) -> list[str]:
    """Return the words and numbers of a text, in their original case."""
    return WORD.findall(
        CAMEL_CASE.sub(" ", text if text.isascii() else unicodedata.normalize("NFKC", text))
    )


@functools.lru_cache(maxsize=50_000)
def stem(word: str) -> str:
    """Return a rough stem of `word`, using suffix rules instead of a dictionary."""
    if word[0].isdecimal():
        return _NUMBER_PADDING.sub("", word).replace(",", ".")
    unaccented = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", word.casefold()))
    return _SUFFIX.sub("", unaccented)[:_STEM_CHARS] or word


def terms(text: str) -> list[str]:
    """Return the stems of the words of a text."""
    return [stem(word) for word in words(text)]


def content_terms(text: str) -> list[str]:
    """Return the stems of the words of a text, without function words."""
    return [stem(word) for word in words(text) if word.lower() not in FUNCTION_WORDS]
