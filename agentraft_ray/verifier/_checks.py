"""Checks: plain functions as verifiers, whose parameters are bound by name.

A parameter with the default None or "" is an optional input. Any other default is a constant, as in
`def is_short(output, limit=500)`. An input or step with its name is ambiguous. A sync function runs
in a thread.
"""

from collections.abc import Callable, Iterator
from typing import Any

from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import CombinedVerifier
from agentraft_ray.verifier._named_call import NamedCall
from agentraft_ray.verifier.callable import CallableVerifier


class FunctionCheck(CallableVerifier):
    """A verifier that binds a function's parameters by name, even if none of them is `output`."""

    def _binds_by_name(self, fn: Callable[..., Any]) -> bool:
        return True


def checks_in(verifier: Verifier) -> Iterator[NamedCall]:
    """Yield the checks among a verifier and its members."""
    if isinstance(verifier, CallableVerifier) and verifier._named is not None:
        yield verifier._named
    elif isinstance(verifier, CombinedVerifier):
        for part in verifier._parts():
            yield from checks_in(part)
