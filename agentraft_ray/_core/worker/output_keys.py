"""The keys by which a step's outputs agree."""

from collections.abc import Iterator

from agentraft_ray._core.compiler.compiled_pipeline import StepFunction
from agentraft_ray._core.log.outputs import PastType
from agentraft_ray._core.protocol.data.messages import OutputKey
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.identity import digest
from agentraft_ray._values.agreement import Comparer, compares_fields
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.content import fields_of
from agentraft_ray.pipeline import Task

_MAX_INLINE_KEY_BYTES = 8 * 1024  # A larger sample is compared in a thread.


async def key_of(data: bytes, step: StepFunction, task: Task) -> tuple[bytes | None, bool]:
    """Return the digest of an encoded output's key, and whether it is compared by field."""
    key = step.key
    decode = step.output_type.decode
    if key is not None and not compares_fields(key):
        value = await in_thread(key, decode(data), task)
        return None if value is None else equality_digest(value), False

    def compare() -> tuple[bytes, bool]:
        comparer = Comparer(task, similar_classes=step.output_type.similar_classes)
        node = comparer.of_output(decode(data), key)
        return digest(node.key), node.has_parts

    is_quick = key is None and len(data) <= _MAX_INLINE_KEY_BYTES
    return compare() if is_quick else await in_thread(compare)


async def agree(step: StepFunction, task: Task, first: bytes | None, second: bytes | None) -> bool:
    """Return True if two encoded outputs would agree in a vote. None agrees with nothing."""
    if first is None or second is None:
        return False
    if first == second:
        return True
    try:
        (key, _), (other, _) = [await key_of(data, step, task) for data in (first, second)]
    except Exception:  # noqa: BLE001 - as in a vote, an output of the wrong type is unusable
        return False
    return key is not None and key == other


async def stored_key(data: bytes, step: StepFunction, task: Task) -> OutputKey:
    """Return the current key of an output that another version of the step may have stored."""
    declared = step.output_type

    def read() -> tuple[frozenset[str], bytes]:
        value = declared.validate(PastType(declared).decode(data), "the output", "typed")
        declared.check_schema(value)
        return frozenset(_field_paths(decode_output(data), "")), declared.encode(value, "stored")

    try:
        fields, typed = read() if len(data) <= _MAX_INLINE_KEY_BYTES else await in_thread(read)
        return OutputKey(*await key_of(typed, step, task), fields, typed)
    except Exception:  # noqa: BLE001 - user-defined keys and types may raise anything
        return OutputKey()


def _field_paths(value: object, path: str) -> Iterator[str]:
    for name, item in (fields_of(value) or {}).items():
        yield f"{path}/{name}"
        yield from _field_paths(item, f"{path}/{name}")
    if isinstance(value, list | tuple):
        for item in value:
            yield from _field_paths(item, path)
