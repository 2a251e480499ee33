"""Browser tests of a reviewer who reads the diff of a folder."""

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from tests.folders.running.projects import write
from tests.serve.editing import DIRECTORIES, FILES, HOSTILE, PIPELINES, UNTRANSLATED
from tests.system.browser.conftest import Page, Threaded
from tests.system.browser.test_inbox import open_inbox, press, shown

TEXT = "return document.querySelector(arguments[0]).textContent"
# The characters of the line with Hebrew words, from left to right on the screen.
DRAWN = """const line = document.querySelector('.d2h-code-line-ctn:has(bdi)') ?? document.body;
const texts = document.createTreeWalker(line, NodeFilter.SHOW_TEXT), found = [];
for (let node; node = texts.nextNode();) {
  for (let at = 0; at < node.length; at += 1) {
    const range = new Range();
    range.setStart(node, at);
    range.setEnd(node, at + 1);
    found.push([range.getBoundingClientRect().left, node.data[at]]);
  }
}
return found.sort(([a], [b]) => a - b).map(([, char]) => char).join('')"""


def start(page: Page, serve: Callable[..., Threaded], pipeline: str, directory: Path) -> Threaded:
    DIRECTORIES["r"] = str(write(directory, FILES))
    threaded = serve(pipelines=PIPELINES, undo_s=0.2)
    task = {"pipeline": pipeline, "goal": "Repair add()", "run_id": "r"}
    threaded.run(threaded.server.client.post("/v1/runs", json=task))
    open_inbox(page, threaded)
    return threaded


def final_diff(threaded: Threaded) -> str:
    server = threaded.server
    threaded.run(server.until("r", lambda run: run["status"] == "succeeded"))
    return threaded.run(server.client.get("/v1/runs/r/output?step=fix")).json()["text"]


def test_reviewer_rejects_and_accepts_a_diff(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    threaded = start(page, serve, "reviewed", tmp_path)
    wrong = shown(page)
    page.wait_for_text("return a * b")
    text = page.js(TEXT, ".diff")
    for expected in (HOSTILE.replace("\u202e", "\\u202e"), "++ b/other", "<b>notes.txt"):
        assert expected in text
    assert "A binary file of 5 bytes" in text
    assert "executable" in text
    assert page.js(TEXT, ".diff .description") == "Use <b>*</b>.\nThat is all."
    assert text.rindex("calc.py") < text.index("Changed by earlier steps") < text.rindex("old.txt")
    assert (
        page.js("return document.querySelectorAll('.diff :is(img, b), .item textarea').length") == 0
    )
    page.screenshot("diff-inbox")
    page.emulate(dark=False, width=390, height=844)
    widths = (
        "const it = document.querySelector(arguments[0]); return it.scrollWidth - it.clientWidth"
    )
    assert page.js(widths, ".d2h-code-wrapper") == 0

    page.driver.find_element("css selector", ".item input[name=note]").send_keys("Add them.")
    page.click("button.reject")
    shown(page, other_than=wrong["id"])
    page.wait_for_text("return a + b")
    press(page, "a")
    assert "+    return a + b" in final_diff(threaded)

    page.js("location.hash = '#/run/r'")
    page.until("return document.querySelector('#output .d2h-ins')")
    page.js("document.querySelector('#output').scrollIntoView()")
    page.screenshot("diff-run")


def test_reviewer_chooses_between_diffs(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    threaded = start(page, serve, "voted", tmp_path)
    shown(page)
    page.wait_for_text("return a + b")
    page.screenshot("diff-vote")
    choices = page.js("return [...document.querySelectorAll('.choice')].map(it => it.textContent)")
    press(page, str(1 + ["a + b" in choice for choice in choices].index(True)))
    press(page, "a")
    assert "+    return a + b" in final_diff(threaded)


def test_an_incomplete_diff_says_so(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    start(page, serve, "flooded", tmp_path)
    page.wait_for_text("too large to show in full, and 101 of its 301 files are missing")
    page.screenshot("diff-large")


def test_files_are_listed_and_readable_in_any_script(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    for name, content in UNTRANSLATED.items():
        (tmp_path / name).write_bytes(content)
    start(page, serve, "translated", tmp_path)
    page.wait_for_text("40 files changed")
    assert page.js(DRAWN) == f'pay("{"שלום עולם"[::-1]}", 100, "{"אב"[::-1]}")'
    text = page.js(TEXT, ".diff")
    for expected in ("café crème", "shown as Latin-1", "A binary file of 8 bytes"):
        assert expected in text
    assert page.js(TEXT, ".d2h-del .d2h-code-line-ctn") == "café"
    page.screenshot("diff-list")
    page.js("document.querySelector('.file-diff').scrollIntoView()")
    page.screenshot("diff-scripts")
    page.click(".file-list li:last-child button")
    last = "return [...document.querySelectorAll('.file-diff')].at(-1).getBoundingClientRect().top"
    assert 0 <= page.js(last) < page.js("return innerHeight")
