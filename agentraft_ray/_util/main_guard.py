"""The check that keeps `multiprocessing` from repeating the work of a script.

A script with a process pool must start its runs under `if __name__ == "__main__":`, because
`multiprocessing` imports the script again. Starting or awaiting a run during that import raises
`InvalidConfig`. `wrap` may stay at the top level.
"""

import multiprocessing

from agentraft_ray.errors import InvalidConfig


def check_main_guard() -> None:
    """Raise InvalidConfig if `multiprocessing` is importing the main module for a new process.

    Python has the same check, but only where that import starts another process. A run would have
    repeated its effects by then, or would wait forever for the step that has started the process.
    """
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise InvalidConfig(
            "A script that uses multiprocessing must start its work under "
            '`if __name__ == "__main__":`, because new processes import the script again. Move '
            "the code that starts or awaits runs below that line."
        )
