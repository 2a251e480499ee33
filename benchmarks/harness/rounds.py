"""The order in which several systems are measured."""

from collections.abc import Iterable, Iterator


def in_rounds[T](systems: Iterable[T], repetitions: int) -> Iterator[T]:
    """Yield each system once per repetition, and reverse the order after each repetition.

    Other load on the machine affects neighbouring measurements alike, so their ratio is reliable.
    """
    order = list(systems)
    for _ in range(repetitions):
        yield from order
        order.reverse()
