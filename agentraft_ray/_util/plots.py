"""The validation of a plot's path, before the work that the plot shows is paid for."""

import os
from pathlib import Path

from agentraft_ray._util.extras import importing_extra
from agentraft_ray.errors import InvalidConfig


def check_plot(path: Path, option: str = "--plot") -> None:
    """Raise InvalidConfig or MissingExtra unless a plot can be written to `path`."""
    if path.is_dir() or not os.access(path.parent, os.W_OK):
        raise InvalidConfig(f"{option} must be a file in a writable directory, got {path}.")
    if path.suffix not in (".svg", ".png", ".pdf"):
        raise InvalidConfig(f"{option} must be a .svg, .png or .pdf file, got {path}.")
    with importing_extra("A plot", "report"):
        import matplotlib as mpl  # noqa: F401, PLC0415 - optional dependency
