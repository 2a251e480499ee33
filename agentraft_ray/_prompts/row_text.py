"""The text that a row contributes to a prompt, whose tags a reply may repeat."""

from __future__ import annotations

from collections.abc import Iterable

from agentraft_ray._providers.attachments import unpacked
from agentraft_ray._providers.responses.reasoning import without_reasoning
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.file import File


async def row_texts(reply: str, parts: Iterable[str | File], *templates: object) -> list[str]:
    """Return the texts of a prompt that are not from a template, if the reply seems to reason.

    All text of a prompt function counts, because it may come from the row.
    """
    if without_reasoning(reply) == reply:
        return []
    texts = []
    for part in parts:
        if isinstance(part, File):
            contents = await runtime_threads.run(unpacked, part)
            texts += [content for content in contents if isinstance(content, str)]
        elif not any(isinstance(template, str) and part in template for template in templates):
            texts.append(part)
    return texts
