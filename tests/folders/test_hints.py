"""A retry starts from the original files, so its hint shows the rejected changes."""

from pathlib import Path

import pytest

from agentraft_ray import Folder, OutputRejected, Step, StepContext, edits
from tests.folders.trees import job, output_of, write


@pytest.mark.parametrize("blame", [None, "fix"])
async def test_hint_ends_with_the_rejected_diff(shop: Path, blame: str | None) -> None:
    hints = []

    def fix(ctx: StepContext) -> None:
        hints.append(ctx.hint)
        write(ctx.workdir, {"price.txt": "120\n" if ctx.hint else "999\n"})

    def check(output: Folder) -> bool:
        if output.read("price.txt") == b"999\n":
            raise OutputRejected("Too dear. " + "x" * 1_900, blame=blame)
        return True

    first = edits(lambda ctx: write(ctx.workdir, {"price.txt": "110\n", "log.txt": "kept\n"}))
    steps = [Step("first", first), Step("fix", edits(fix), verifier=None if blame else check)]
    if blame:
        steps.append(Step("test", lambda ctx: ctx.outputs["fix"], verifier=check))
    await output_of(steps, job(shop))
    assert hints[1].startswith("Too dear.")
    assert hints[1].endswith("+++ b/price.txt\n@@ -1 +1 @@\n-110\n+999")
    assert "kept" not in hints[1]


async def test_long_diff_is_cut_and_shows_each_file(shop: Path) -> None:
    hints = []

    def fix(ctx: StepContext) -> None:
        hints.append(ctx.hint)
        write(ctx.workdir, {"price.txt": "7"} | ({} if ctx.hint else {"a.lock": "a\n" * 9_000}))

    step = Step("fix", edits(fix), verifier=lambda output: "a.lock" not in output.changed)
    await output_of([step], job(shop))
    assert len(hints[1]) < 5_000
    assert "b/a.lock" in hints[1]
    assert "+7" in hints[1]
