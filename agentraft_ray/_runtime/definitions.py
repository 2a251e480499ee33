"""The definition of a wrapped pipeline, and the store document through which other processes find
it by its fingerprint.
"""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace
from types import ModuleType

import msgspec

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._runtime.import_paths import path_of
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.errors import StoreFull
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.verifier.base import Verifier

__all__ = [
    "Definition",
    "DefinitionRecorder",
    "application_modules",
    "definition_in",
    "document_name",
    "importable_part",
    "step_modules",
    "with_redact_path",
]


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """A pipeline and a verifier by import path ("" = not by path), the settings of `wrap`, and the
    pickled rest.

    `value` = ``{"pipeline": ..., "verifier": ...}`` of what has no path, b"" where everything has
    one. Without a verifier in either, every process finds one as `wrap` does; where that differs,
    the fingerprints do.
    """

    pipeline: str
    verifier: str
    settings: RunSettings
    value: bytes = b""

    @property
    def is_by_path(self) -> bool:
        """True if the definition consists of import paths, so that it can be loaded after its
        cluster has shut down.
        """
        return not self.value


def document_name(fingerprint: bytes) -> str:
    """Key of a definition by path in the store."""
    return f"definition:{fingerprint.hex()}"


async def definition_in(store: RunStore, plan: Plan) -> bytes | None:
    """The definition by path of the pipeline with this plan, None where the store does not know it.
    Raises StoreError.
    """
    return await store.document(document_name(plan.fingerprint))


def step_modules(pipeline: Pipeline) -> list[str]:
    """Return the names of the modules that define the step functions."""
    return [
        name
        for step in pipeline.block
        if isinstance(name := getattr(step.fn, "__module__", None), str)
    ]


def with_redact_path(settings: RunSettings, modules: list[str]) -> RunSettings | None:
    """Return the settings with the import path of their redaction hook, or None if the hook is not
    a variable of a module.
    """
    redact = settings.redact
    if redact is None or isinstance(redact, str):
        return settings
    path = path_of(redact, [*filter(None, [getattr(redact, "__module__", None)]), *modules])
    return replace(settings, redact=path) if path else None


def importable_part(compiled: CompiledPipeline) -> Definition:
    """Return the settings and the known import paths of a pipeline. Objects without a path are left
    out.
    """
    if compiled.definition:
        return msgspec.structs.replace(
            msgspec.msgpack.decode(compiled.definition, type=Definition), value=b""
        )
    modules = application_modules(step_modules(compiled.pipeline))
    settings = with_redact_path(compiled.settings, modules) or replace(
        compiled.settings, redact=None
    )
    return Definition(path_of(compiled.pipeline, modules), "", settings)


class DefinitionRecorder:
    """The writer of the import paths of an in-process pipeline, which let `agentraft resume RUN`
    find the pipeline of a script.

    Nothing is written if the pipeline, an explicit verifier or the redaction hook is not a variable
    of an importable module. An existing definition is kept, because a cluster may rely on it.
    """

    def __init__(
        self,
        pipeline: Pipeline | str,
        verifier: Verifier | str | None,
        settings: RunSettings,
        plan: Plan,
    ) -> None:
        self._pipeline = pipeline
        self._verifier = verifier
        self._settings = settings
        self._plan = plan
        self._is_done = False

    async def record(self, store: RunStore) -> None:
        """Write the definition, once. Raises StoreError."""
        if self._is_done:
            return
        definition = self._definition()
        if definition is not None and await definition_in(store, self._plan) is None:
            with contextlib.suppress(StoreFull):  # a full store must still be readable
                await store.put_document(
                    document_name(self._plan.fingerprint), msgspec.msgpack.encode(definition)
                )
        self._is_done = True

    def _definition(self) -> Definition | None:
        modules = application_modules(
            [] if isinstance(self._pipeline, str) else step_modules(self._pipeline)
        )
        pipeline = (
            self._pipeline if isinstance(self._pipeline, str) else path_of(self._pipeline, modules)
        )
        settings = with_redact_path(self._settings, modules)
        if settings is None:
            return None
        if self._verifier is None:
            return Definition(pipeline, "", settings) if pipeline else None
        verifier = (
            self._verifier if isinstance(self._verifier, str) else path_of(self._verifier, modules)
        )
        return Definition(pipeline, verifier, settings) if pipeline and verifier else None


def application_modules(first: list[str]) -> list[str]:
    """Return `first`, then the loaded modules of the same packages or outside of site-packages,
    then the main program.
    """
    packages = {name.partition(".")[0] for name in first}
    found = []
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        # Attribute access would load a lazy module.
        if type(module) is not ModuleType or package in sys.stdlib_module_names:
            continue
        file = vars(module).get("__file__")
        if file and (
            package in packages or not ("site-packages" in file or "dist-packages" in file)
        ):
            found.append(name)
    return [*(name for name in (*first, *found) if name != "__main__"), "__main__"]
