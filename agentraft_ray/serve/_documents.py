"""The documents of a run, as plain text and page images. A file's own bytes are never served."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query

from agentraft_ray._providers.pages import page_image
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import files_in
from agentraft_ray._values.file import File, is_text, read_text
from agentraft_ray.checkpoint._log.outputs import RunOutputs, types_in_log
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.client._batch_rows import located_task
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.serve._auth import check_pipeline_access
from agentraft_ray.serve._routes import HeavySlot, Reader, RunPath, Serving
from agentraft_ray.serve._schemas import Refusal, problems

_PAGE_CHARS = 100_000

document_router = APIRouter(prefix="/v1/runs", tags=["review"], responses=problems(404, 409, 410))


@dataclass(frozen=True, slots=True)
class FormDocument:
    """A file that a run refers to."""

    digest: str
    name: str


@dataclass(frozen=True, slots=True)
class DocumentPage:
    """One of a document's `pages`, as text or as the data URL of a JPEG image."""

    pages: int
    text: str = ""
    image: str = ""


@dataclass(frozen=True, slots=True)
class FormSources:
    """The values that a human needs to check the open steps of a run, or its result.

    Attributes:
        context: The task's inputs and the outputs that these steps depend on, with labels.
        waiting: The outputs that wait for review.
    """

    context: list[tuple[str, Any]]
    waiting: list[Any]

    @classmethod
    async def read(cls, logs: RunLogs, run_id: str) -> FormSources:
        """Read the values from the run's log."""
        state = await logs.fold(run_id)
        plan, steps = state.plan, state.ready or [state.plan.size - 1]
        parents = sorted({parent for step in steps for parent in plan.parents(step)})
        outputs = RunOutputs(state, types_in_log(state, []), logs.store, logs.cipher)
        context = list(decode_output((await located_task(logs, state)).inputs).items())
        for step, data in (await outputs.fetch(parents)).items():
            context.append((f"Output of {plan.name(step)}", decode_output(data)))
        waiting = [
            decode_output(await payload_data(logs, run_id, proposal.output, state.index))
            for proposal in state.proposed.values()
        ]
        return cls(context, waiting)

    def files(self) -> dict[str, File]:
        """Return the files by digest. An input comes first, because its location is the latest."""
        found: dict[str, File] = {}
        for value in (*self.context, *self.waiting):
            for file in files_in(value):
                found.setdefault(file.digest, file)
        return found

    def documents(self) -> tuple[FormDocument, ...]:
        """Return the files without their locations."""
        return tuple(FormDocument(digest, name_of(file)) for digest, file in self.files().items())


def name_of(file: File) -> str:
    """Return the name under which a file is shown."""
    name = file.location.rpartition("/")[2] or f"Attachment of {file.size_bytes:,} bytes"
    return name.encode(errors="replace").decode()


@document_router.get("/{run_id}/documents/{digest}", response_model=DocumentPage)
async def get_document_page(
    run_id: RunPath,
    digest: Annotated[str, Path(pattern=r"^[0-9a-f]{64}$")],
    services: Serving,
    principal: Reader,
    _: HeavySlot,
    page: Annotated[int, Query(ge=0, le=1_000_000, description="The first page is 0.")] = 0,
) -> DocumentPage:
    """Return a page of one of the documents in a run's form."""
    logs = services.client.logs
    check_pipeline_access(principal, (await logs.admitted_plan(run_id)).spec.name)
    files = await runtime_threads.run((await FormSources.read(logs, run_id)).files)
    if digest not in files:
        raise Refusal(404, "not-found", f"Run {run_id} does not refer to this file.")
    return await runtime_threads.run(_page, files[digest], page)


def _page(file: File, number: int) -> DocumentPage:
    if is_text(file):
        text, start = read_text(file), number * _PAGE_CHARS
        return DocumentPage(len(text[::_PAGE_CHARS]), text[start : start + _PAGE_CHARS])
    data, pages = page_image(file, number)
    return DocumentPage(pages, image=f"data:image/jpeg;base64,{base64.b64encode(data).decode()}")
