"""The rule that a verifier abstains if it needs a file that it cannot read."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from agentraft_ray._files.file import File, is_text
from agentraft_ray._files.media_types import UNKNOWN
from agentraft_ray._values.content import encoded_files_in, files_in, folders_in
from agentraft_ray.taxonomy import VerdictKind, VerificationResult

_MAX_KEY_BYTES = 64  # Such bytes of an unknown type are an id or a digest, and not a document.


def binary_files(sources: Any) -> list[File]:
    """Return the distinct files within `sources` that cannot be read as text."""
    return [
        file
        for file in dict.fromkeys([*files_in(sources), *encoded_files_in(sources)])
        if not is_text(file)
        and (file.location or file.media_type != UNKNOWN or file.size_bytes > _MAX_KEY_BYTES)
    ]


def has_files_or_folders(value: Any) -> bool:
    """Return whether a value is or contains a file, bytes or a folder."""
    return bool(files_in(value) or folders_in(value))


def abstention(unread: Sequence[File], verifier: str) -> VerificationResult:
    """Return the verdict of a verifier that needs these files."""
    return VerificationResult.abstain(
        f"this verifier cannot read {unread[0]!r:.300} ({unread[0].media_type}). Use a vote, or "
        "an LLMVerifier whose model reads such files.",
        verifier=verifier,
    )


def unless_unread(verdict: VerificationResult, unread: Sequence[File]) -> VerificationResult:
    """Replace a finding of missing support with an abstention, if a file may hold the support."""
    if not unread or verdict.kind is not VerdictKind.REJECT:
        return verdict
    return replace(abstention(unread, verdict.verifier), cost=verdict.cost)
