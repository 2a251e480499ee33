"""The bare vLLM engine, called offline: ``python -m benchmarks.verifiers.bare_engine`` with a
request as JSON on standard input.

A program of its own, so that nothing of it is shared with what is measured beside it. Prints its
figures as JSON on its last line.
"""

from __future__ import annotations

import json
import os
import sys
import time

__all__ = ["main"]

_WARM_UP_TEXTS = 64


def main() -> int:
    """Load the model and score all texts at once, some times over; texts per second."""
    asked = json.load(sys.stdin)
    from vllm import LLM  # noqa: PLC0415 - heavy, and not before the arguments were read

    llm = LLM(model=asked["model"], **asked["options"])
    took = []
    for number in range(asked["rounds"] + 1):
        texts = asked["texts"][: None if number else _WARM_UP_TEXTS]
        began = time.perf_counter()
        llm.classify(
            texts,
            use_tqdm=False,
            tokenization_kwargs={"truncation": True, "max_length": asked["max_prompt_tokens"]},
        )
        took.append(time.perf_counter() - began)
    print(json.dumps(len(asked["texts"]) * asked["rounds"] / sum(took[1:])), flush=True)
    llm.llm_engine.engine_core.shutdown()
    return 0


if __name__ == "__main__":
    # An interpreter that tidies up after vLLM can end in an abort of one of its threads.
    os._exit(main())
