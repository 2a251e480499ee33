"""Tests for command-line behavior that all benchmarks share."""

from __future__ import annotations

import importlib
from typing import Any

import pytest

from benchmarks.__main__ import INTERRUPTED, PROGRAMS, main


@pytest.mark.parametrize("program", [None, *PROGRAMS])
def test_help_fits_in_80_columns(
    program: str | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    if program is None:
        assert main(["--help"]) == 0
    else:
        with pytest.raises(SystemExit) as ended:
            main([program, "--help"])
        assert ended.value.code == 0
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80


@pytest.mark.parametrize("program", PROGRAMS)
def test_keyboard_interrupt_prints_no_traceback(
    program: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stopped(arguments: Any) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(
        importlib.import_module(f"benchmarks.{program.replace('-', '_')}.command"), "main", stopped
    )
    assert main([program]) == INTERRUPTED
    assert capsys.readouterr().err == "\nbenchmarks: stopped\n"
