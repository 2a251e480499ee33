"""Handles the view types of Polars and Delta, which pyarrow cannot filter or always convert."""

from collections.abc import Sequence
from typing import Any

from agentraft_ray.batch._columns.column_types import arrow


def without_views(field: Any) -> Any:
    """Return a `pyarrow.Field` with ordinary text and binary types, at any depth."""
    pa = arrow()
    kind = field.type
    if pa.types.is_string_view(kind):
        kind = pa.large_string()
    elif pa.types.is_binary_view(kind):
        kind = pa.large_binary()
    elif pa.types.is_dictionary(kind):
        values = without_views(field.with_type(kind.value_type)).type
        kind = pa.dictionary(kind.index_type, values, kind.ordered)
    elif pa.types.is_struct(kind):
        kind = pa.struct(map(without_views, kind))
    elif pa.types.is_map(kind):
        keys = without_views(kind.key_field)
        items = without_views(kind.item_field)
        kind = pa.map_(keys, items, kind.keys_sorted)
    elif pa.types.is_large_list(kind):
        kind = pa.large_list(without_views(kind.value_field))
    elif pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        kind = pa.list_(without_views(kind.value_field), getattr(kind, "list_size", -1))
    return field.with_type(kind)


def rows_at(table: Any, positions: Sequence[int | None]) -> Any:
    """Return rows of a `pyarrow.Table`, with the same schema. None selects a row of nulls."""
    pa = arrow()
    indices = pa.array(positions, "int64")
    columns = [
        column.cast(without_views(field).type).take(indices).cast(field.type)
        for field, column in zip(table.schema, table.columns, strict=True)
    ]
    return pa.table(columns, schema=table.schema)
