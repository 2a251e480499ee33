"""The conversion of a user's `Task` to the `TaskRecord` in the log, and back.

A task is encoded once, by the coordinator. Each reader decodes its own copy.
"""

import contextlib
import enum
from collections.abc import Mapping
from typing import Any

import msgspec

from agentraft_ray._core.log.folder_bases import RunKeeper, TaskKeeper
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.run_state import digest_of_task
from agentraft_ray._files.file import File
from agentraft_ray._files.shared_content import refer_to_content
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._util.identity import digest
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._values.codec import Codec, decode_output
from agentraft_ray._values.content import files_in
from agentraft_ray._values.instances import TypeMismatch, is_data_class
from agentraft_ray._values.task_enums import TaskEnums
from agentraft_ray.errors import (
    InvalidConfig,
    NonRetryableError,
    OutputNotEncodable,
    PayloadTooLarge,
)
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Task
from agentraft_ray.pipeline._task import StoredEnums, attach_enums
from agentraft_ray.pipeline._visit import NodeTask, attach_node_task

WITHOUT_LOCATIONS = Codec(omits_locations=True)


class _TaskInputs:
    """An encoder for task inputs, which drops their classes. See `_encode_enums` for enums.

    Attributes:
        has_enums: Whether any encoded value has contained an enum member.
    """

    def __init__(self) -> None:
        self.has_enums = False

    def encode(self, inputs: Any, keeper: TaskKeeper | None = None) -> bytes:
        """Encode the inputs of a task, or raise OutputNotEncodable.

        `keeper` receives the captured files of folders, which the result does not contain.
        """
        with assigned(current_keeper, keeper or TaskKeeper("")):
            # The encoding identifies a task, so it must not differ from that of earlier releases.
            return Codec(self, shares_documents=False).encode(inputs)

    def name_of(self, kind: type) -> None:
        if issubclass(kind, enum.Enum):
            self.has_enums = True
        elif is_data_class(kind):
            warn_once(
                "the task's inputs contain a %s.%s. Steps receive only its data, without the "
                "class.",
                kind.__module__,
                kind.__qualname__,
            )

    def find(self, name: str) -> None:
        """Return None, because encoded task inputs contain no class names."""


TASK_INPUTS = _TaskInputs()


def _encode_enums(inputs: Mapping[Any, Any], keeper: TaskKeeper) -> bytes:
    """Return the `TaskRecord.enums` of inputs: a dict of one item for each input with a member."""
    classes = TaskEnums()
    codec = Codec(classes, shares_documents=False)
    found = []
    with assigned(current_keeper, keeper):
        for name, value in inputs.items():
            before = classes.count
            data = codec.encode({name: value})
            if classes.count > before:
                found.append(msgspec.Raw(data))
    return msgspec.msgpack.encode(found) if found else b""


def is_same(task: TaskRecord, other: TaskRecord) -> bool:
    """Return True if two tasks have the same goal and inputs, regardless of their ids."""
    return digest_of_task(task) == digest_of_task(other)


def resolve_run_id(task: Task, run_id: str | None) -> str:
    """Return `run_id`, or else the task's id. Raise InvalidConfig if `task` is not a Task."""
    if not isinstance(task, Task):
        written = (
            f"Task({task!r:.60})" if isinstance(task, str) else 'Task("the goal", {"name": value})'
        )
        raise InvalidConfig(f"task must be a Task, got {type(task).__name__}. Write {written}.")
    return run_id or task.id


def task_record(task: Task | TaskRecord, limits: Limits) -> TaskRecord:
    """Convert a task to its stored form, unless it has that form.

    Raises:
        InvalidConfig: The goal or id is not a string.
        OutputNotEncodable: A field of the task cannot be encoded.
        PayloadTooLarge: The inputs exceed `limits.max_payload_bytes`.
    """
    if isinstance(task, TaskRecord):
        return task
    if not isinstance(task.goal, str) or not isinstance(task.id, str):
        raise InvalidConfig(
            f"a task's goal and id must be strings, got {task.goal!r:.100} and {task.id!r:.100}."
        )
    goal = _text_of(task, "goal")
    task_id = _text_of(task, "id")
    folders = TaskKeeper(task.parent)
    encoder = _TaskInputs()
    try:
        inputs = encoder.encode(task.inputs, folders)
        enums = _encode_enums(task.inputs, folders) if encoder.has_enums else b""
    except OutputNotEncodable as error:
        field = error.field.replace("output", "inputs", 1)
        raise OutputNotEncodable(
            f"task {task.id!r}: {str(error).replace(error.field, field, 1)}", field=field
        ) from None
    if len(inputs) > limits.max_payload_bytes:
        raise PayloadTooLarge(
            f"task {task.id!r}: the inputs must be at most {limits.max_payload_bytes:,} bytes, "
            f"got {len(inputs):,}. Store them elsewhere and pass a reference.",
            step="",
            size_bytes=len(inputs),
            limit_bytes=limits.max_payload_bytes,
        )
    locations = tuple(file.location for file in files_in(task.inputs, (File,)) if file.location)
    locations += tuple(folders.locations)
    # A reference to a document names a run, which does not belong to the task's identity.
    has_identity = locations or folders.has_folders or refer_to_content.get() is not None
    return TaskRecord(
        goal,
        inputs,
        task_id,
        task.parent,
        locations=locations,
        identity=digest(WITHOUT_LOCATIONS.encode(task.inputs)) if has_identity else b"",
        blobs=tuple(folders.blobs.values()),
        enums=enums,
    )


def _text_of(task: Task, field: str) -> str:
    """Return a text field of a task as a plain `str`, even if it is a subclass."""
    try:
        return str.encode(getattr(task, field)).decode()
    except UnicodeEncodeError:
        raise OutputNotEncodable(
            f"task {task.id!r}: the {field} must be valid Unicode, got a lone surrogate.",
            field=field,
        ) from None


def task_copy(task: TaskRecord, keeper: RunKeeper | None = None) -> Task:
    """Return a `Task` with a private copy of the inputs, in which an enum member is its value.

    Its folders read their captured files through `keeper`, or else from the task's own `blobs`.
    Users' code receives `restore_task` instead.
    """
    with _reading_folders(task, keeper):
        return _with_inputs(task, decode_output(task.inputs))


def restore_task(task: TaskRecord, reader: object, keeper: RunKeeper | None = None) -> Task:
    """Return a `task_copy` with its enum members, for the code that `reader` holds.

    Raises:
        NonRetryableError: This process lacks the class of a member, or the class lacks the member.
    """
    if not task.enums:
        return task_copy(task, keeper)
    with _reading_folders(task, keeper):
        inputs = decode_output(task.inputs)
        codec = Codec(TaskEnums(reader))
        restored = {}
        for data in map(bytes, msgspec.msgpack.decode(task.enums, type=list[msgspec.Raw])):
            [name] = decode_output(data)
            try:
                [restored[name]] = codec.decode(data).items()
            except TypeMismatch as mismatch:
                raise NonRetryableError(
                    f"the input {name!r} must have an enum member that this process knows, but "
                    f"{mismatch.flaws[0][1]}. Import the class with the pipeline, and on Ray use "
                    "it in a step's code. Or pass the member's value."
                ) from None
    copy = _with_inputs(task, dict(restored.get(item[0], item) for item in inputs.items()))
    attach_enums(copy, StoredEnums(task.enums, inputs))
    return copy


def restore_task_if_possible(task: TaskRecord, reader: object = None) -> Task:
    """Return `restore_task`, or `task_copy` in a process that lacks the classes."""
    try:
        return restore_task(task, reader)
    except NonRetryableError:
        return task_copy(task)


def _reading_folders(
    task: TaskRecord, keeper: RunKeeper | None
) -> contextlib.AbstractContextManager[object]:
    if keeper is None and task.blobs and task.blobs[0].data is not None:
        keeper = RunKeeper("", {blob.digest: blob.data for blob in task.blobs}.get)
    if keeper is not None and task.identity:  # The inputs may have folders.
        return assigned(current_keeper, keeper.for_stored_value())
    return contextlib.nullcontext()


def _with_inputs(task: TaskRecord, inputs: dict[str, Any]) -> Task:
    copy = Task(task.goal, inputs, task.id, parent=task.parent)
    if task.visit:
        attach_node_task(copy, NodeTask(task.inputs, task.visit))
    return copy
