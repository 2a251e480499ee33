"""Tests of the labels and the advice of `batch compare` and `batch experiment`."""

import io
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from agentraft_ray._cli import batch_compare
from agentraft_ray._cli.batch_compare import ComparisonReport
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.intervals import Estimate
from agentraft_ray.batch import BatchComparison
from tests.batch.quality.test_compare import two_batches
from tests.cli.conftest import CommandResult

pytestmark = pytest.mark.usefixtures("fast_polling")


async def test_notes_say_what_would_settle_a_loss(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_compare, "store_suffix", str)

    def notes(comparison: BatchComparison, max_loss: float) -> str:
        ComparisonReport(max_loss, None, overwrite=False).print(Printer(as_json=False), comparison)
        return capsys.readouterr().err

    _, batch, _ = await two_batches(20, {0, 1}, {2, 3, 4}, has_answers=True)
    tied = await batch.compare("new")
    assert "Compare more rows" in notes(tied, 10)
    assert "Compare more rows" not in notes(tied, 2)  # The estimate itself is a larger loss.
    assert "Compare more rows" not in notes(replace(tied, labels=3), 10)

    gain = replace(tied, right_change=Estimate(0.1, 0.0, 0.2), wrong_change=Estimate(0, -0.1, 0.05))
    assert "not excluded. Wrong outputs may have risen by 5.0 points" in notes(gain, 2)
    assert "not excluded. Right outputs may have fallen by" in notes(tied, 2)

    unknown = notes(replace(tied, unknown=2, unknown_share=0.09), 10)
    assert "may be gains or losses account for 9.0 of these points" in unknown
    assert ("Compare more rows" in unknown, "with --max-loss " in unknown) == (False, True)

    assert "--draw" not in notes(replace(tied, basis="audit"), 10)
    assert "--draw" in notes(replace(tied, basis="audit", labels=3), 10)

    missing = notes(replace(tied, basis="draw", unlabelled=2), 50)
    assert ("--label" in missing, "not excluded while 2 drawn rows" in missing) == (True, True)

    assert notes(tied, 50).endswith("A loss of 50 points is excluded.\n")
    untried = notes(replace(tied, untried_effects=("refund",)), 50)
    assert untried.endswith("not excluded, because edited effects were not tried: refund.\n")
    assert "Confirm it on new rows" in notes(replace(tied, optimism="of its labels"), 50)


CHAIN = """
from agentraft_ray import Pipeline, Step


def version(text):
    draft = Step("draft", lambda ctx: text, version=text, needs_approval=True)
    return Pipeline([draft, Step("send", lambda ctx: ctx.outputs["draft"])], "mails")


old = version("Go away, and never write again.")
new = version("We will answer you within a day.")
"""


@pytest.mark.server
def test_text_of_an_edited_step_is_labelled_in_the_terminal(
    agentraft: Callable[..., CommandResult], project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "mails.py").write_text(CHAIN)
    (project / "mails.csv").write_text("id,goal\n1,Answer\n2,Answer\n")
    agentraft("batch", "run", "mails:old", "mails.csv", "--name=mails", "--id-column=id", code=None)
    for row in agentraft("batch", "rows", "mails", "--json").document["rows"]:
        agentraft("review", "accept", row["run_id"], "Thank you for your kind letter.")
    agentraft("batch", "run", "--name=mails")
    agentraft("batch", "experiment", "mails", "--pipeline", "mails:new")
    compare = ("batch", "compare", "mails", "--max-loss", "99")
    assert "--label" in agentraft(*compare, "--draw", "2", code=1).err

    monkeypatch.setattr("sys.stdin", io.StringIO("3\nboth\n"))  # The input ends before the rows.
    stopped = agentraft(*compare, "--label", code=None)
    assert (stopped.code != 0, "step draft" in stopped.err) == (True, True)
    # The first label is for that row's results. Two wrong drafts need no second label.
    monkeypatch.setattr("sys.stdin", io.StringIO("both\nneither\n"))
    found = agentraft(*compare, "--label", "--json").document
    assert (found["edited"], found["labels"], found["unlabelled"]) == (2, 2, 0)
