"""A list whose items are loaded when they are first used."""

from collections.abc import Iterator, Sequence
from typing import Any, SupportsIndex


class _Unloaded(Sequence[Any]):
    """The placeholder of a tuple, which a C library such as pydantic takes out of the list itself.

    It acts as that tuple. A library that requires a real one fails with the name of this class.
    """

    __slots__ = ("_index", "_item", "_source")

    def __init__(self, source: Sequence[Any], index: int) -> None:
        self._source = source
        self._index = index
        self._item: Any = None

    def load(self) -> Any:
        """Return the tuple."""
        if self._item is None:
            self._item = self._source[self._index]
        return self._item

    def __getitem__(self, index: Any) -> Any:
        return self.load()[index]

    def __len__(self) -> int:
        return len(self.load())

    def __eq__(self, other: object) -> bool:
        return bool(self.load() == other)

    def __hash__(self) -> int:
        return hash(self.load())

    def __repr__(self) -> str:
        return repr(self.load())

    def __reduce__(self) -> Any:
        return tuple, (self.load(),)


_Unloaded.__name__ = _Unloaded.__qualname__ = "an item that is not loaded; convert with list()"


def _after_loading(name: str) -> Any:
    """Wrap a method of `list` so that all items are loaded before it runs."""
    method = getattr(list, name)

    def call(self: LazyList[Any], /, *arguments: Any, **named: Any) -> Any:
        for operand in (self, *arguments):
            if isinstance(operand, LazyList):
                operand.load()
        return method(self, *arguments, **named)

    return call


class LazyList[T: tuple[Any, ...]](list[T]):
    """A real list with the tuples of a sequence, each of which is read at most once.

    Indexing and iteration load only the items that they return. Other operations load all items.
    """

    __slots__ = ("_source",)

    def __new__(cls, source: Any = ()) -> Any:
        """Return a plain list for an iterator, which `dataclasses.asdict` passes."""
        return list.__new__(cls) if isinstance(source, Sequence) else list(source)

    def __init__(self, source: Sequence[T]) -> None:
        placeholders: list[Any] = [_Unloaded(source, index) for index in range(len(source))]
        super().__init__(placeholders)
        self._source: Sequence[T] | None = source

    def load(self) -> None:
        """Load the remaining items, after which this behaves like a plain list."""
        if self._source is not None:
            for index in range(len(self)):
                self[index]
            self._source = None

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        item: Any = super().__getitem__(index)
        if type(item) is _Unloaded:
            item = item.load()
            super().__setitem__(index, item)
        return item

    def __iter__(self) -> Iterator[T]:
        if self._source is None:
            return super().__iter__()
        return map(self.__getitem__, range(len(self)))

    def __reversed__(self) -> Iterator[T]:
        return map(self.__getitem__, reversed(range(len(self))))

    def __radd__(self, other: list[T]) -> list[T]:
        return other + list(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        return list, (list(self),)


for _name in (
    *("__add__", "__iadd__", "__mul__", "__rmul__", "__imul__", "__contains__", "__repr__"),
    *("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__", "__setitem__", "__delitem__"),
    *("append", "extend", "insert", "pop", "remove", "clear", "sort", "reverse"),
    *("copy", "count", "index"),
):
    setattr(LazyList, _name, _after_loading(_name))
