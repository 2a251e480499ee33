"""Parses calculations written in text, such as "(5,363 - 4,869) / 4,869 x 100 = 10.1%"."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import groupby
from typing import NamedTuple, Union

from agentraft_ray.verifier.grounding._mentions import ANY_UNIT, Mention
from agentraft_ray.verifier.grounding._vocabulary import PERCENT

_MAX_TOKENS = 120
# The number of words allowed next to an operand, as in "$636 million in cash + ...".
_MAX_LABEL_WORDS = 4
_TOKEN = re.compile(
    r"(?P<stop>[<>=!]=|[=-]>|[;:|<>]|[,.!?](?=[\s*]|\Z)|^[ \t]*[-*+•] )|(?P<line>\n)|"
    r"(?P<skip>\*\*)|(?P<equals>[=≈]|\b(?:equals|is equal to|ergibt)\b)|"
    r"(?P<operator>[+\u00d7*·÷\u2215^]|[-\u2212\u2013/](?![^\W\d_])|\b(?:x|plus|minus|times|"
    r"(?:divided|multiplied) by)\b)|(?P<unsupported>[√±²³]|\b(?:sqrt|log|ln|exp|abs|round|mod|max|"
    r"min)(?= ?[({\d]))|(?P<open>[(\[{])|(?P<close>[)\]}])|(?P<word>\w+(?:[-/&']\w+)*)",
    re.MULTILINE,
)
# A quick test that avoids tokenizing texts without any calculation.
_MAY_CALCULATE = re.compile(
    r"[=≈+*\u00d7·\u2215(]| (?:[-\u2212/x]|plus|minus|times|by|of|equals?|ergibt) "
)
_IS = re.compile(r",? (?:which )?(?:is|gives|makes) ")
_SPACED_OPERATOR = re.compile(r"\d (?:[-+*\u00d7\u2212]|plus|minus|times) \Z")
_OPERATORS = {
    spelling: symbol
    for symbol, spellings in {
        "+": ("+", "plus"),
        "-": ("-", "\u2212", "\u2013", "minus"),
        "*": ("*", "\u00d7", "·", "x", "times", "multiplied by"),
        "/": ("/", "÷", "divided by"),
        "frac": ("\u2215",),  # the bar of a LaTeX fraction
        "^": ("^",),
    }.items()
    for spelling in spellings
}
_PRECEDENCE = {"+": 1, "-": 1, "*": 2, "/": 2, "frac": 3, "^": 4}

Node = Union["Operation", Mention]


class Operation(NamedTuple):
    """A binary operation, or a negation if `left` is None."""

    operator: str
    left: Node | None
    right: Node


class Calculation(NamedTuple):
    """An arithmetic expression found in a text, with its stated results.

    Attributes:
        results: The results that the text gives for the expression.
        is_certain: Whether the expression was parsed unambiguously, so that a mismatch with a
            stated result is an error in the text.
        is_aside: The expression is in parentheses after its result, as in "75 (120 - 45)", and so
            may also mean something else.
    """

    expression: Operation
    results: list[Mention]
    is_certain: bool
    is_aside: bool = False


class _Token(NamedTuple):
    kind: str
    text: str = ""
    number: Mention | None = None


class _Run(NamedTuple):
    """A sequence of adjacent operands, operators and parentheses.

    `node` is None if they do not form an expression.
    """

    node: Node | None
    is_certain: bool


def operands_of(node: Node) -> list[Mention]:
    """Return the numbers of an expression, in order."""
    return [part for part in parts_of(node) if isinstance(part, Mention)]


def parts_of(node: Node | None) -> Iterator[Node]:
    """Yield an expression and all of its subexpressions."""
    if node is not None:
        yield node
    if isinstance(node, Operation):
        yield from parts_of(node.left)
        yield from parts_of(node.right)


def evaluate(node: Node | None, value_of: Callable[[Mention], Decimal]) -> Decimal:
    """Return the value of an expression. The decimal context must not trap errors."""
    if not isinstance(node, Operation):
        return Decimal(0) if node is None else value_of(node)
    left = evaluate(node.left, value_of)
    right = evaluate(node.right, value_of)
    match node.operator:
        case "+":
            return left + right
        case "-":
            return left - right
        case "*":
            return left * right
        case "/":
            return left / right
        case _:
            return left**right


def calculations(text: str, numbers: Iterable[Mention]) -> list[Calculation]:
    """Return the calculations in a text, in order.

    `numbers` are the values that the text writes in digits. A calculation continues on a later line
    that starts with "=" or with the same label.
    """
    found: list[Calculation] = []
    if not _MAY_CALCULATE.search(text):
        return found
    pending: tuple[list[_Token], Calculation] | None = None
    for is_stop, tokens in groupby(
        _without_labels(_tokens(text, numbers)), lambda token: token.kind in ("stop", "line")
    ):
        sides = [[]] if is_stop else _sides(tokens)
        label = sides[0]
        count = len(found)
        current = (
            pending[1] if pending and label in ([], pending[0]) and not pending[1].results else None
        )
        for position, side in enumerate(sides):
            current = _read_side(side, current, found, follows_equals=position > 0)
        if len(sides) == 1:
            found[count:] = [
                _with_result_before(entry, label)
                for entry in found[count:]
                if _is_spelled_out(entry.expression)
            ]
        else:
            earlier = pending[0] if pending else []
            pending = (label or earlier, current) if current else None
            _add_leading_result(label, sides[1], current)
    return found


def _is_spelled_out(expression: Operation) -> bool:
    """Return whether an expression without an equals sign is clearly a calculation.

    It could otherwise be a date, a score or a range.
    """
    operators = [
        part.operator
        for part in parts_of(expression)
        if isinstance(part, Operation) and part.left is not None
    ]
    numbers = operands_of(expression)
    is_spaced = any(
        number.before.endswith((" / ", "\u2215{", " by ", " minus ", "("))
        and "/" not in number.text
        for number in numbers
    )
    return is_spaced or not {"+", "*"}.isdisjoint(operators)


def _with_result_before(calculation: Calculation, tokens: list[_Token]) -> Calculation:
    """Use the number before the parentheses as the result, as in "75 (120 - 45)".

    This does not apply if the parentheses hold a range or use a different unit.
    """
    numbers = operands_of(calculation.expression)
    first = numbers[0]
    last = numbers[-1]
    before = [
        token for token in tokens[:_MAX_TOKENS] if token.number and token.number.start < first.start
    ]
    result = before[-1].number if before else None
    if (
        result is None
        or result.is_year
        or not last.after.startswith(")")
        or not last.before.endswith(" ")
    ):
        return calculation
    units = {unit for number in numbers for unit in number.units - ANY_UNIT}
    is_adjacent = (
        re.fullmatch(r"\** \(+", result.after[: first.start - result.start - len(result.text)])
        is not None
    )
    is_range = (
        calculation.expression.operator == "-"
        and len(numbers) == 2
        and max(first.values) < max(last.values)
    )
    is_alike = not units or not result.units.isdisjoint((*units, PERCENT))
    return (
        calculation._replace(results=[result], is_aside=True)
        if is_adjacent and is_alike and not is_range
        else calculation
    )


def _add_leading_result(
    left: list[_Token], right: list[_Token], calculation: Calculation | None
) -> None:
    """Use the number before the equals sign as the result, as in "75 = 120 - 45"."""
    number = left[0].number if len(left) == 1 else None
    if (
        number
        and not number.is_year
        and number.text != "1"
        and calculation
        and calculation.expression == _runs(right)[0].node
    ):
        calculation.results.append(number)


def _sides(tokens: Iterable[_Token]) -> list[list[_Token]]:
    sides: list[list[_Token]] = [[]]
    for token in tokens:
        if token.kind == "equals":
            sides.append([])
        else:
            sides[-1].append(token)
    return sides


def _read_side(
    side: list[_Token],
    current: Calculation | None,
    found: list[Calculation],
    *,
    follows_equals: bool,
) -> Calculation | None:
    """Add the calculations on one side of an equals sign to `found`.

    Return the calculation whose result may follow the next equals sign, or None.
    """
    runs = _runs(side)
    if not follows_equals and not any(isinstance(run.node, Operation) for run in runs):
        return current
    for position, run in enumerate(runs):
        if isinstance(run.node, Operation) and len(operands_of(run.node)) > 1:
            current = Calculation(run.node, [], run.is_certain)
            found.append(current)
        elif run.node and current and follows_equals and position == 0:
            (number,) = operands_of(run.node)
            current.results.append(
                number._replace(written=frozenset(-written for written in number.written))
                if number is not run.node
                else number
            )
        else:
            current = None
    return current if runs else None


def _tokens(text: str, numbers: Iterable[Mention]) -> Iterator[_Token]:
    end = 0
    last = None
    for number in numbers:
        is_result = (
            last
            and last.units == number.units
            and _IS.fullmatch(text, end, number.start)
            and _SPACED_OPERATOR.search(last.before)
        )
        yield from [_Token("equals")] if is_result else _tokens_between(text, end, number.start)
        last = number
        end = number.start + len(number.text)
        if (
            pair := re.match(r"(\d+)/(\d+)", number.text)
            if number.code and number.text.count("/") == 1
            else None
        ):
            first, second = (
                Mention(number.text, number.start, frozenset((Decimal(part),)))
                for part in pair.groups()
            )
            yield from (
                _Token("number", number=first),
                _Token("operator", "/"),
                _Token("number", number=second),
            )
        else:
            yield _Token("number", number=number) if number.written else _Token("word", number.text)
        yield from [_Token("close")] * (number.text.count(")") - number.text.count("("))
        if PERCENT in number.units and re.match(r" of [$€£(]?\d", text[end : end + 7]):
            yield _Token("operator", "*")
    yield from _tokens_between(text, end, len(text))


def _tokens_between(text: str, start: int, end: int) -> Iterator[_Token]:
    # Scan one extra character, which the lookaheads need.
    for found in _TOKEN.finditer(text, start, min(end + 1, len(text))):
        if found.start() < end and found.lastgroup != "skip":
            word = text[found.start() : min(found.end(), end)].lower()
            is_times = word == "x" and found.end() > end
            yield _Token(
                "operator" if is_times else found.lastgroup or "", _OPERATORS.get(word, word)
            )


def _without_labels(tokens: Iterable[_Token]) -> list[_Token]:
    """Replace each remark in parentheses, such as "(cash, FY2022)" or "(2022)", with one word."""
    kept: list[_Token] = []
    for token in tokens:
        kept.append(token)
        if token.kind == "close":
            inner = _last_group(kept)
            has_number = any(
                item.kind in ("line", "equals") or (item.number and not item.number.is_year)
                for item in inner
            )
            if (
                inner
                and not has_number
                and (any(item.kind == "word" for item in inner) or len(inner) == 1)
            ):
                kept[-len(inner) - 2 :] = [
                    _Token(
                        "word",
                        " ".join(item.number.text if item.number else item.text for item in inner),
                    )
                ]
    return kept


def _last_group(tokens: list[_Token]) -> list[_Token]:
    for at in range(len(tokens) - 2, max(-1, len(tokens) - _MAX_TOKENS), -1):
        if tokens[at].kind in ("open", "close"):
            return tokens[at + 1 : -1] if tokens[at].kind == "open" else []
    return []


def _runs(side: list[_Token]) -> list[_Run]:
    """Split tokens into separate expressions.

    A new expression starts at an operand that follows another without an operator, or after many
    words.
    """
    runs: list[_Run] = []
    run: list[_Token] = []
    words = 0
    is_certain = True
    for token in side:
        if token.kind == "word":
            words += 1
            continue
        follows_operand = bool(run) and run[-1].kind in ("number", "close")
        is_operand = token.kind in ("number", "open")
        # Read "120 -45" as a subtraction.
        if follows_operand and not words and token.number and token.number.text[0] in "-\u2212":
            run.append(_Token("operator", "+"))
        elif run and ((follows_operand and is_operand) or words > _MAX_LABEL_WORDS):
            runs.append(_run(run, is_certain=is_certain))
            last = run[-1].number
            # The next expression may be incomplete, as in "3 tickets at $50 + $20".
            run = []
            is_certain = words > 2 or bool(last and last.is_year)
        is_label = token.number is not None and token.number.is_year and bool(run)
        if words and (is_label or not (is_operand or follows_operand)):
            run.append(_Token("word"))  # "Revenue - 500", "Revenue 2022 - Revenue 2021"
        run.append(token)
        words = 0
    return [*runs, _run(run, is_certain=is_certain and words <= _MAX_LABEL_WORDS)] if run else runs


def _run(tokens: list[_Token], *, is_certain: bool) -> _Run:
    surplus = sum((token.kind == "open") - (token.kind == "close") for token in tokens)
    while (
        surplus
        and tokens
        and tokens[0 if surplus > 0 else -1].kind == ("open" if surplus > 0 else "close")
    ):
        tokens, surplus = (tokens[1:], surplus - 1) if surplus > 0 else (tokens[:-1], surplus + 1)
    stack = tokens[::-1]
    node = _parse(stack, 0) if len(tokens) <= _MAX_TOKENS else None
    if node is None or stack or (isinstance(node, Operation) and _is_range(node)):
        return _Run(None, is_certain=False)
    return _Run(node, is_certain and not any(map(_mixes_units, parts_of(node))))


def _parse(stack: list[_Token], min_precedence: int) -> Node | None:
    left = _parse_operand(stack)
    while (
        left is not None
        and stack
        and stack[-1].kind == "operator"
        and _PRECEDENCE[stack[-1].text] > min_precedence
    ):
        operator = stack.pop().text
        right = _parse(stack, _PRECEDENCE[operator])
        if right is None:
            left = None
        else:
            left = Operation("/" if operator == "frac" else operator, left, right)
    return left


def _parse_operand(stack: list[_Token]) -> Node | None:
    token = stack.pop() if stack else _Token("stop")
    if token.kind == "open":
        inner = _parse(stack, 0)
        return inner if stack and stack.pop().kind == "close" else None
    if token == _Token("operator", "-"):
        inner = _parse_operand(stack)
        return None if inner is None else Operation("-", None, inner)
    return token.number


def _is_range(node: Operation) -> bool:
    """Return whether the expression is more likely a range, such as "3-5" or "2021 - 2022"."""
    first = node.left
    last = node.right
    if not (isinstance(first, Mention) and isinstance(last, Mention) and node.operator == "-"):
        return False
    is_unspaced = last.start == first.start + len(first.text) + 1
    return max(first.written) < max(last.written) and (
        is_unspaced or (first.is_year and last.is_year)
    )


def _mixes_units(node: Node) -> bool:
    """Return whether the node adds different units, as in "2 hours + 30 minutes"."""
    if (
        not isinstance(node, Operation)
        or node.operator not in "+-"
        or node.left is None
        or not isinstance(node.right, Mention)
    ):
        return False
    units = node.right.units - ANY_UNIT
    left: Sequence[Mention] = operands_of(node.left)
    if PERCENT in units:
        return not any(PERCENT in term.units or term.text == "1" for term in left)
    return (
        bool(units)
        and any(term.units - ANY_UNIT for term in left)
        and not any(term.units & units for term in left)
    )
