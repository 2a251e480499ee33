"""Served pipelines that edit a folder."""

from agentraft_ray import Folder, Pipeline, Step, StepContext, Vote, edits

HOSTILE = '<img src=x onerror="document.title=1"> \\ No newline at end of file \u202e'


def capture(ctx: StepContext) -> Folder:
    """Capture a directory that the server's owner has chosen."""
    return Folder(DIRECTORIES[ctx.run_id])


def fix(ctx: StepContext) -> str:
    sign = "+" if ctx.hint or ctx.voter == "b" else "*"
    code = (ctx.workdir / "calc.py").read_text()
    (ctx.workdir / "calc.py").write_text(code.replace("a - b", f"a {sign} b"))
    return f"Use <b>{sign}</b>.\nThat is all."


def note(ctx: StepContext) -> None:
    (ctx.workdir / "<b>notes.txt").write_text(f"{HOSTILE}\n++ b/other\n{'long ' * 40}end")
    (ctx.workdir / "logo.png").write_bytes(b"\x89PNG\0")
    (ctx.workdir / "run.sh").chmod(0o755)
    (ctx.workdir / "old.txt").unlink()


def flood(ctx: StepContext) -> None:
    (ctx.workdir / "a.txt").write_text("x" * 100_000 + "\n" + "line\n" * 50_000)
    for number in range(300):
        (ctx.workdir / f"b{number:03}.txt").write_text("line\n" * 100)


def translate(ctx: StepContext) -> None:
    (ctx.workdir / "hebrew.py").write_text('pay("שלום עולם", 100, "אב")\n')
    (ctx.workdir / "menu.txt").write_bytes("thé\ncafé crème\n".encode("latin-1"))
    (ctx.workdir / "logo.png").write_bytes(b"\x89PNG\0new")
    for number in range(37):
        (ctx.workdir / f"page_{number:02}.txt").write_text("text\n")


DIRECTORIES: dict[str, str] = {}
UNTRANSLATED = {"menu.txt": "thé\ncafé\n".encode("latin-1"), "logo.png": b"\x89PNG\0"}
FILES = {"calc.py": "def add(a, b):\n    return a - b\n", "run.sh": "", "old.txt": "old\n"}

reviewed = Pipeline(
    [capture, Step("note", edits(note)), Step("fix", edits(fix), needs_approval=True)], "reviewed"
)
flooded = Pipeline([capture, Step("flood", edits(flood), needs_approval=True)], "flooded")
translated = Pipeline([capture, Step("fix", edits(translate), needs_approval=True)], "translated")
voted = Pipeline([capture, Step("fix", edits(fix), vote=Vote([["a", "b"]]))], "voted")
given = Pipeline([Step("fix", edits(fix))], "given")
PIPELINES = {
    name: f"{__name__}:{name}" for name in ("reviewed", "flooded", "voted", "given", "translated")
}
