"""Optional dependencies: the modules of each extra, and checks that they are installed."""

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager

from agentraft_ray.errors import MissingExtra

_GROUNDING = ("simplemma", "text_to_num")

EXTRAS: dict[str, tuple[str, ...]] = {
    "cluster": ("ray", "uvloop"),
    "batch": ("boto3", "pandas", "pyarrow"),
    "archive": ("boto3", "pyarrow"),
    "files": ("PIL", "cachetools", "markdownify", "pypdfium2", "selectolax"),
    "heic": ("pillow_heif",),
    "excel": ("xlsxwriter",),
    "folders": ("dulwich",),
    "grounding": _GROUNDING,
    "serve": ("fastapi", "uvicorn"),
    "ray-serve": ("fastapi", "ray", "uvicorn", "uvloop", "watchfiles"),
    "anthropic": ("anthropic",),
    "bedrock": ("boto3",),
    "google": ("google.genai",),
    "openai": ("openai",),
    "encryption": ("cryptography",),
    "kubernetes": ("aiohttp", "cryptography", "kr8s", "yaml"),
    "notify": ("apprise",),
    "prices": ("genai_prices",),
    "report": ("jinja2",),
    "schema": ("jsonschema", "referencing"),
    "bench": ("numpy", "scipy"),
    "encoder": ("torch", "transformers"),
    "train": ("accelerate", "sklearn", "torch", "transformers", *_GROUNDING),
    "lora": ("datasets", "peft", "torch", "transformers", "trl", *_GROUNDING),
    "vllm": ("vllm",),
    "vllm-client": ("aiohttp",),
}
"""The modules whose presence shows that an extra is installed."""


def install_command(*extras: str) -> str:
    """Return the shell command that installs the extras.

    >>> install_command("cluster", "serve")
    "pip install 'agentraft-ray[cluster,serve]'"
    """
    return f"pip install 'agentraft-ray[{','.join(extras)}]'"


def missing_modules(extra: str) -> list[str]:
    """Return the modules of an extra that are not installed, without importing them."""
    return [module for module in EXTRAS[extra] if not is_installed(module)]


def describe_missing(feature: str, *extras: str) -> str:
    """Describe how to install missing extras.

    Args:
        feature: The subject of the message, such as "GroundingVerifier".
        *extras: Keys of `EXTRAS`.

    Returns:
        A message with the install command, or "" if all extras are installed.
    """
    missing = {extra: modules for extra in extras if (modules := missing_modules(extra))}
    if not missing:
        return ""
    return _message(
        feature, ", ".join(module for modules in missing.values() for module in modules), *missing
    )


def require_extra(feature: str, *extras: str) -> None:
    """Check that extras are installed, without importing them.

    Args:
        feature: The subject of the error message, such as "GroundingVerifier".
        extras: Keys of `EXTRAS`.

    Raises:
        MissingExtra: An extra is not installed.
    """
    if message := describe_missing(feature, *extras):
        raise MissingExtra(message)


@contextmanager
def importing_extra(feature: str, extra: str) -> Iterator[None]:
    """Convert a missing module in a block of imports into `MissingExtra`.

    Args:
        feature: The subject of the error message.
        extra: The key of `EXTRAS` that provides the modules.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        raise MissingExtra(_message(feature, error.name or str(error), extra)) from error


def _message(feature: str, modules: str, *extras: str) -> str:
    return (
        f"{feature} requires packages that are not installed ({modules}). Run: "
        f"{install_command(*extras)}"
    )


def is_installed(module: str) -> bool:
    """Return whether a module is installed, without importing it."""
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # the parent package is missing
        return False
    except ValueError:  # The module was created at run time, such as a test's stub.
        return True
