"""The documents of a run, as plain text and page images. A file's own bytes are never served."""

import base64
import contextlib
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Path, Query

from agentraft_ray._core.log.outputs import RunOutputs, types_in_log
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._files.file import File, page_label, with_pages
from agentraft_ray._files.media_types import PDF
from agentraft_ray._providers.attachments import unpack_file
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.display import format_count
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import encoded_files_in, files_in
from agentraft_ray.client._batch_rows import located_task
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import FileUnavailable, InvalidFile
from agentraft_ray.serve._auth import check_pipeline_access
from agentraft_ray.serve._routes import HeavySlot, Reader, RunPath, Serving
from agentraft_ray.serve._schemas import PlaceQuery, Refusal, problems

_PAGE_CHARS = 100_000

document_router = APIRouter(prefix="/v1/runs", tags=["review"], responses=problems(404, 409, 410))


@dataclass(frozen=True, slots=True)
class FormDocument:
    """A file that a run refers to. `first_page` is the number of a part's first page."""

    digest: str
    name: str
    first_page: int = 1


@dataclass(frozen=True, slots=True)
class DocumentPlace:
    """A line of a document.

    Attributes:
        page: The index of the page, counted from 0.
        box: The left, top, right and bottom edges, as shares of the page.
    """

    digest: str
    page: int
    box: tuple[float, float, float, float]


@dataclass(frozen=True, slots=True)
class DocumentPage:
    """One of a document's `pages`, as text or as the data URL of an image."""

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
        plan = state.plan
        steps = state.ready or [state.plan.size - 1]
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
            for file in (*files_in(value), *encoded_files_in(value)):
                found.setdefault(file.digest, file)
        return found

    def documents(self) -> tuple[FormDocument, ...]:
        """Return the files without their locations."""
        return tuple(
            FormDocument(digest, display_name(file), file.pages[0] if file.pages else 1)
            for digest, file in self.files().items()
        )


def display_name(file: File) -> str:
    """Return the name under which a file is shown."""
    name = file.location.rpartition("/")[2] or f"Attachment of {file.size_bytes:,} bytes"
    return ", ".join(filter(None, [name.encode(errors="replace").decode(), page_label(file)]))


async def _read_run_files(
    run_id: RunPath, services: Serving, principal: Reader, _: HeavySlot
) -> dict[str, File]:
    logs = services.client.logs
    check_pipeline_access(principal, (await logs.first_record(run_id)).plan.name)
    return await runtime_threads.run((await FormSources.read(logs, run_id)).files)


RunFiles = Annotated[dict[str, File], Depends(_read_run_files)]


@document_router.get("/{run_id}/documents/{digest}", response_model=DocumentPage)
async def get_document_page(
    files: RunFiles,
    digest: Annotated[str, Path(pattern=r"^[0-9a-f]{64}$")],
    page: Annotated[int, Query(ge=0, le=1_000_000, description="The first page is 0.")] = 0,
) -> DocumentPage:
    """Return a page of one of the documents in a run's form."""
    if digest not in files:
        raise Refusal(404, "not-found", "The run does not refer to this file.")
    return await runtime_threads.run(_page, files[digest], page)


@document_router.post("/{run_id}/place", response_model=DocumentPlace | None)
async def find_place(files: RunFiles, query: PlaceQuery) -> DocumentPlace | None:
    """Return the line of a run's PDFs to which a field refers, or null unless there is just one.

    This changes nothing. The values are in the body so that they appear in no access log.
    """
    places = await runtime_threads.run(
        lambda: [it for file in files.values() for it in _places(file, query)]
    )
    return places[0] if len(places) == 1 else None


def _sections(file: File) -> Iterator[tuple[str | File, range]]:
    """Yield the texts and files in a document, with the offsets or numbers of their pages."""
    for is_file, parts in itertools.groupby(unpack_file(file), lambda it: isinstance(it, File)):
        if is_file:
            with importing_extra("Showing a PDF or an image", "files"):
                from agentraft_ray._files.pages import page_numbers  # noqa: PLC0415
            yield from ((part, page_numbers(part)) for part in parts if isinstance(part, File))
        elif (text := "".join(map(str, parts))).strip():
            yield text, range(0, len(text), _PAGE_CHARS)


def _page(file: File, index: int) -> DocumentPage:
    pages = [(part, at) for part, starts in _sections(file) for at in starts]
    if index >= len(pages):
        raise InvalidFile(f"{file!r} has only {format_count(len(pages), 'page')}.")
    part, at = pages[index]
    if isinstance(part, str):
        return DocumentPage(len(pages), part[at : at + _PAGE_CHARS])
    from agentraft_ray._files.pages import FITS, page_images  # noqa: PLC0415

    [image] = page_images(with_pages(part, range(at, at + 1)), FITS[0]._replace(kept_bytes=0))
    data = base64.b64encode(image.data).decode()
    return DocumentPage(len(pages), image=f"data:{image.media_type};base64,{data}")


def _places(file: File, query: PlaceQuery) -> Iterator[DocumentPlace]:
    first = 0
    with contextlib.suppress(InvalidFile, FileUnavailable):  # The viewer shows these errors.
        for part, pages in _sections(file):
            if isinstance(part, File) and part.media_type == PDF:
                from agentraft_ray.serve._places import find_line  # noqa: PLC0415

                if line := find_line(part, query.values, query.row, query.label):
                    yield DocumentPlace(file.digest, first + line.page, line.box)
            first += len(pages)
