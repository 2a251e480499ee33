"""Pipeline definitions, which let other processes load a pipeline by its `definition_id`."""

import contextlib
import sys
from functools import lru_cache
from types import ModuleType

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._util.import_paths import in_script, path_of
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import StoreFull
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._pipeline import as_declared

_AMBIGUOUS = ":ambiguous"


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """The import paths and settings of a wrapped pipeline.

    Definitions are read from the store, so this type must never have a field that holds code.

    If it specifies no verifier, each process chooses the default as `wrap` does. Processes that
    choose differently get different fingerprints.

    Attributes:
        pipeline: The pipeline's import path, or "" if it has none.
        verifier: The verifier's import path, or "" if it has none.
        settings: The settings of `wrap`.
        is_script: Whether importing a path may start the program again.
    """

    pipeline: str
    verifier: str
    settings: RunSettings
    is_script: bool = False

    @staticmethod
    def of(pipeline: str, verifier: str, settings: RunSettings) -> Definition:
        """Return the definition of a pipeline that this process runs."""
        return Definition(pipeline, verifier, settings, in_script(pipeline, verifier))


def document_name(definition_id: bytes) -> str:
    """Return the store key of the definition with this id."""
    return f"definition:{definition_id.hex()}"


async def read_definition(store: RunStore, definition_id: bytes) -> Definition | None:
    """Return a pipeline's stored definition, or None if it is missing or invalid.

    Raises:
        StoreError: The store cannot be read.
    """
    return _decode_definition(await store.document(document_name(definition_id)))


def _decode_definition(data: bytes | None) -> Definition | None:
    try:
        return None if data is None else msgspec.msgpack.decode(data, type=Definition)
    except msgspec.DecodeError:
        return None


async def store_definition(
    store: RunStore, definition_id: bytes, data: bytes, *, replaces: bool = True
) -> None:
    """Store an encoded definition, and note if its id has had another import path."""
    name = document_name(definition_id)
    if (stored := await store.document(name)) == data:
        return
    old = _decode_definition(stored)
    new = _decode_definition(data)
    if old and new and old.pipeline != new.pipeline:
        await store.put_document(name + _AMBIGUOUS, b"1")
    if replaces or old is None:
        await store.put_document(name, data)


async def is_ambiguous(store: RunStore, definition_id: bytes) -> bool:
    """Return True if pipelines with different import paths have had this id."""
    return await store.document(document_name(definition_id) + _AMBIGUOUS) is not None


def step_modules(pipeline: Pipeline) -> list[str]:
    """Return the names of the modules that define the step functions."""
    return [
        name
        for step in pipeline.block
        if isinstance(name := getattr(step.fn, "__module__", None), str)
    ]


def importable_part(compiled: CompiledPipeline) -> Definition:
    """Return a definition with only the pipeline's settings and known import paths."""
    if compiled.definition:
        return msgspec.msgpack.decode(compiled.definition, type=Definition)
    modules = application_modules(step_modules(compiled.pipeline))
    return Definition.of(path_of(as_declared(compiled.pipeline), modules), "", compiled.settings)


class DefinitionRecorder:
    """A writer that stores an in-process pipeline's definition for `agentraft resume RUN`.

    Nothing is written if the pipeline or an explicit verifier is not a variable of an importable
    module. An existing definition is kept, because a cluster may rely on it.
    """

    def __init__(
        self,
        pipeline: Pipeline | str,
        verifier: VerifierLike | str | None,
        settings: RunSettings,
        plan: Plan,
    ) -> None:
        self._pipeline = pipeline
        self._verifier = verifier
        self._settings = settings
        self._plan = plan
        self._is_done = False

    async def record(self, store: RunStore) -> None:
        """Write the definition on the first call. May raise StoreError."""
        if self._is_done:
            return
        definition = self._definition()
        if definition is not None:
            # Ignore a full store, so that its runs can still be read.
            with contextlib.suppress(StoreFull):
                data = msgspec.msgpack.encode(definition)
                await store_definition(store, self._plan.definition_id, data, replaces=False)
        self._is_done = True

    def _definition(self) -> Definition | None:
        modules = application_modules(
            [] if isinstance(self._pipeline, str) else step_modules(self._pipeline)
        )
        pipeline = (
            self._pipeline
            if isinstance(self._pipeline, str)
            else path_of(as_declared(self._pipeline), modules)
        )
        if self._verifier is None:
            return Definition.of(pipeline, "", self._settings) if pipeline else None
        verifier = (
            self._verifier if isinstance(self._verifier, str) else path_of(self._verifier, modules)
        )
        return Definition.of(pipeline, verifier, self._settings) if pipeline and verifier else None


def application_modules(first: list[str]) -> list[str]:
    """Return the names of the modules to search for a pipeline's import path.

    The order is `first`, the loaded modules in the same packages or outside site-packages, and the
    main program.
    """
    packages = frozenset(name.partition(".")[0] for name in first)
    found = _modules_of_application(tuple(sys.modules), packages)
    return [*(name for name in (*first, *found) if name != "__main__"), "__main__"]


@lru_cache(maxsize=4)  # Agent frameworks load thousands of modules.
def _modules_of_application(loaded: tuple[str, ...], packages: frozenset[str]) -> tuple[str, ...]:
    found = []
    for name in loaded:
        module = sys.modules.get(name)
        package = name.partition(".")[0]
        # Attribute access would load a lazy module.
        if type(module) is not ModuleType or package in sys.stdlib_module_names:
            continue
        if package in ("sitecustomize", "usercustomize"):  # These belong to each machine's Python.
            continue
        file = vars(module).get("__file__")
        if not file:
            continue
        is_installed = "site-packages" in file or "dist-packages" in file
        if package in packages or not (is_installed or package == "agentraft_ray"):
            found.append(name)
    return tuple(found)
