"""The rejection of Arrow's extension types whose stored values do not have their meaning.

pyarrow converts most extension types to their storage, so a month of pandas would become 672.

A column of such a type is rejected, also inside a list or struct, and among a data frame's
`ArrowDtype` columns and index. Examples are the periods and intervals of pandas, and tensors with
several dimensions. UUIDs, JSON, `bool8`, vectors and types that store text are read. Hugging Face's
`ClassLabel` is read as its number.
"""

import sys
from collections.abc import Iterable, Iterator
from typing import Any

from agentraft_ray.errors import InvalidConfig

_NAME_KEY = b"ARROW:extension:name"  # Only a field's metadata names a type that is not registered.
_NESTED_LISTS = "datasets.features.features.Array"  # Hugging Face's Array2D to Array5D.
_TENSOR = "arrow.fixed_shape_tensor"
_TEXT = ("string", "large_string", "string_view")


def check_extension_types(fields: Iterable[Any]) -> None:
    """Raise InvalidConfig if a step would get other values than these `pyarrow.Field`s mean."""
    for field in fields:
        for name in _find_unreadable(field.type, field.metadata):
            fix = "Convert it to text, numbers or lists"
            if name.startswith("pandas."):
                fix = (
                    "Read the table into pandas without dtype_backend='pyarrow' and convert the "
                    f"column with frame[{field.name!r}].astype(str)"
                )
            raise InvalidConfig(
                f"The column {field.name!r} must not have the extension type {name}, because "
                f"steps would get its internal form. {fix}, or omit it from columns= (--column)."
            )


def list_arrow_fields(frame: Any) -> Iterator[Any]:
    """Yield a `pyarrow.Field` for each column of a data frame that pandas stores in Arrow."""
    pandas = sys.modules["pandas"]
    for name, dtype in frame.dtypes.items():
        values = dtype.categories.dtype if isinstance(dtype, pandas.CategoricalDtype) else dtype
        if isinstance(values, pandas.ArrowDtype):
            yield sys.modules["pyarrow"].field(str(name), values.pyarrow_dtype)


def _find_unreadable(kind: Any, metadata: dict[bytes, bytes] | None = None) -> Iterator[str]:
    """Yield the names of the unreadable extension types in a type, at any depth."""
    pa = sys.modules["pyarrow"]
    name = (metadata or {}).get(_NAME_KEY, b"").decode(errors="replace")
    if isinstance(kind, pa.BaseExtensionType):
        if _has_own_values(kind):
            return
        is_vector = kind.extension_name == _TENSOR and len(kind.shape) == 1
        name = "" if is_vector else kind.extension_name
        kind = kind.storage_type
    if name and str(kind) not in _TEXT and not name.startswith(_NESTED_LISTS):
        yield name
    if pa.types.is_dictionary(kind):
        yield from _find_unreadable(kind.value_type)
    for child in map(kind.field, range(kind.num_fields)):
        yield from _find_unreadable(child.type, child.metadata)


def _has_own_values(kind: Any) -> bool:
    """Return True if a type converts its values itself, as UUIDs and Ray's objects do."""
    scalar = kind.__arrow_ext_scalar_class__()
    return scalar.as_py is not sys.modules["pyarrow"].ExtensionScalar.as_py
