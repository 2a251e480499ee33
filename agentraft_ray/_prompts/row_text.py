"""The text that a row contributes to a prompt, whose tags and escapes a reply may repeat."""

from collections.abc import Iterable

from agentraft_ray._files.file import File
from agentraft_ray._prompts.escapes import may_have_escapes
from agentraft_ray._providers.attachments import unpack_file
from agentraft_ray._providers.responses.reasoning import may_have_reasoning
from agentraft_ray._util.blocking import runtime_threads


def needs_row(reply: str) -> bool:
    """Return whether the reading of a reply depends on `row_texts`, which may read files."""
    return may_have_escapes(reply) or may_have_reasoning(reply)


async def row_texts(parts: Iterable[str | File], *templates: object) -> list[str]:
    """Return the texts of a prompt that are not from a template.

    All text of a prompt function counts, because it may come from the row.
    """
    texts = []
    for part in parts:
        if isinstance(part, File):
            contents = await runtime_threads.run(unpack_file, part)
            texts += [content for content in contents if isinstance(content, str)]
        elif not any(isinstance(template, str) and part in template for template in templates):
            texts.append(part)
    return texts
