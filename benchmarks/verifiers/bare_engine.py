"""A subprocess that measures the throughput of the offline vLLM engine without AgentRaft.

It runs separately so that it shares nothing with the other measurements. It reads a JSON request
from standard input and prints its result as JSON on the last line.
"""

from __future__ import annotations

import json
import os
import sys
import time

__all__ = ["main"]

_WARM_UP_TEXTS = 64


def main() -> int:
    """Load the model, classify all texts in several rounds, and print the texts per second."""
    request = json.load(sys.stdin)
    from vllm import LLM  # noqa: PLC0415 - heavy, and not before the arguments were read

    llm = LLM(model=request["model"], **request["options"])
    durations = []
    for number in range(request["rounds"] + 1):
        texts = request["texts"][: None if number else _WARM_UP_TEXTS]
        started = time.perf_counter()
        llm.classify(
            texts,
            use_tqdm=False,
            tokenization_kwargs={"truncation": True, "max_length": request["max_prompt_tokens"]},
        )
        durations.append(time.perf_counter() - started)
    print(json.dumps(len(request["texts"]) * request["rounds"] / sum(durations[1:])), flush=True)
    llm.llm_engine.engine_core.shutdown()
    return 0


if __name__ == "__main__":
    # Skip interpreter shutdown, during which one of vLLM's threads can abort the process.
    os._exit(main())
