"""The CPU time and peak memory of a batch in which two voters read photos or PDFs."""

import asyncio
import statistics
import tempfile
from pathlib import Path

import click
from PIL import ExifTags, Image, ImageDraw

from agentraft_ray.testing.model_server import ModelServer, Reply
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.rounds import in_rounds
from benchmarks.harness.terminal import table
from benchmarks.performance.files.probe import Request, Sample

_PHOTO = 4_608, 3_456  # 16 megapixels
_SCAN = 1_240, 1_754  # A4 at 150 dots per inch
_PDF_PAGES = 3


def _write_documents(folder: Path, count: int) -> None:
    paper, exif = Image.effect_noise(_PHOTO, 6).convert("RGB"), Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    for number in range(count):
        photo, scan = paper.copy(), Image.new("L", _SCAN, "white")
        text = "\n".join(f"Item {line} of receipt {number}  {line}.50" for line in range(30))
        for page in (photo, scan):
            ImageDraw.Draw(page).text((100, 100), text, "black", font_size=page.height / 40)
        photo.save(folder / f"{number}.jpg", quality=85, exif=exif)
        others = [scan] * (_PDF_PAGES - 1)
        scan.save(folder / f"{number}.pdf", resolution=150, save_all=True, append_images=others)


async def _sample(folder: Path, version: str | None) -> Sample:
    """Measure in a new process, which has neither prepared pages nor an earlier peak."""
    program = ProbeProgram("benchmarks.performance.files.probe", version=version)
    async with ModelServer(lambda _: Reply(verdict={"value": 12.5})) as server:
        urls = {provider: server.base_url(provider) for provider in ("openai", "anthropic")}
        with started_probes({"": program}) as probes:
            return await asyncio.to_thread(probes[""].measure, Request(str(folder), urls), Sample)


@benchmark(quick={"repetitions": 1, "files": 2})
@click.option("--files", type=options.COUNT, default=24, help="Generated files of each kind.")
@click.option("--pdfs", type=click.Path(path_type=Path), help="A folder or glob of your own PDFs.")
@options.repetitions(default=3)
@options.against()
def main(files: int, pdfs: Path | None, repetitions: int, against: str | None) -> Results:
    """Send rotated photos, and PDFs as page images, to a server that answers at once."""
    versions = {"A": None, **({"B": against} if against else {})}
    figures: dict[str, dict[str, float]] = {}
    with tempfile.TemporaryDirectory() as directory:
        _write_documents(folder := Path(directory), files)
        for kind, path in {"photos": folder / "*.jpg", "PDFs": pdfs or folder / "*.pdf"}.items():
            samples: dict[str, list[Sample]] = {name: [] for name in versions}
            for name in in_rounds(versions, repetitions):
                samples[name].append(asyncio.run(_sample(path.absolute(), versions[name])))
            for label, field in {"CPU s": "cpu_s", "peak MiB": "peak_mib"}.items():
                figures[f"{kind}, {label}"] = {
                    name: statistics.median(getattr(sample, field) for sample in found)
                    for name, found in samples.items()
                }
    rows = [
        (figure, name, f"{value:,.1f}", f"{value / found['B']:.2f}" if against else "-")
        for figure, found in figures.items()
        for name, value in found.items()
    ]
    print(table(("figure", "version", "value", "share of B"), rows))
    return Results(figures, [])
