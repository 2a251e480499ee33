"""`run_command`, with which tools and command-line agents work on a step's working copy."""

from collections.abc import Sequence
from contextlib import nullcontext
from typing import cast

from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._folders.running.access import Access, Words, checked_command
from agentraft_ray._folders.running.commands import (
    CommandResult,
    check_timeout,
    find_access_problems,
    find_program_problem,
    run_in,
)
from agentraft_ray._folders.running.confined import NOT_FOUND
from agentraft_ray._folders.working_copy import running_copy
from agentraft_ray._util.running_step import running_step
from agentraft_ray.agents._recorded.recorder import current_agent
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext


def run_command(
    command: Words,
    *,
    timeout_s: float = 600.0,
    env: Sequence[str] = (),
    read: Words = (),
    write: Words = (),
    network: bool = False,
    sandbox: bool = True,
) -> CommandResult:
    """Run a command in the working copy of the current step. Call it in `ctx.call` or a tool.

    The command runs in a sandbox, in which it can change only the copy. It sees the installed
    programs, but no home directory, store or network. Its processes end when it exits, when the
    attempt ends, and when the worker dies.

    A command inherits `PATH`, `HOME`, `USER`, `LANG`, `LC_ALL`, `TZ`, and the variables that locate
    a toolchain, such as `VIRTUAL_ENV` or `JAVA_HOME`. With the network, it also inherits those that
    locate certificates, but a proxy's variables must be in `env=`. The directory of the running
    Python is the last entry of `PATH`. If `pip install .` has installed the captured project, its
    sources are on `PYTHONPATH`, so that the tests import the edited ones. Standard input is empty.

    Args:
        command: The program and its arguments. For a shell, use `["bash", "-c", text]`.
        timeout_s: The time limit.
        env: The names of further variables that the command inherits.
        read: Further paths that it can read. A relative path lies in the captured directory.
        write: Further paths that it can change. These changes are not rolled back.
        network: Whether it can use this machine's network, including its local servers. The
            step's cost is then unknown, unless you report it with `ctx.spend`.
        sandbox: False runs it with all rights of this process, which should be confined already.

    Returns:
        The exit code as `code`, or None after a timeout, and both ends of the output as `output`.

    Raises:
        NonRetryableError: The sandbox cannot run, or the program or a named path is missing. In an
            agent's tool, a missing program gives the exit code 127 instead.

    Notes:
        With `sandbox=False`, the step's cost is unknown too, except in an agent's tool. For a
        command that uses no model, call `ctx.spend(usd=0)` in the same function.
    """
    words = checked_command(command)
    access = Access.checked(env=env, read=read, write=write, network=network, sandbox=sandbox)
    check_timeout(timeout_s)
    copy = running_copy("run_command()")
    ctx = cast("StepContext", running_step.get())
    execution = journal_of(ctx).execution
    for problem in find_access_problems(words, access, copy.original):
        # A framework would show the error to its model, which cannot repair it.
        execution.reject(NonRetryableError(problem))
    if problem := find_program_problem(words, copy.original, copy.path):
        if current_agent.get() is None:
            raise NonRetryableError(problem)
        return CommandResult(NOT_FOUND, f"{words[0]}: command not found")
    # Without the sandbox, any command has the network. That of an agent's tool is rarely an agent.
    may_call_model = network or (not sandbox and current_agent.get() is None)
    assert isinstance(ctx.host, RunningStep)
    with ctx.host.unobserved_command() if may_call_model else nullcontext():
        return run_in(copy, words, access, timeout_s=timeout_s, is_over=copy.is_over)
