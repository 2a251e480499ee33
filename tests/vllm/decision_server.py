"""vLLM's command line, with decisions for Granite. vLLM 0.32 lists only larger architectures."""

from __future__ import annotations

from vllm.entrypoints.cli.main import main
from vllm.entrypoints.generate.structured_decisions import strategies

if __name__ == "__main__":
    strategies.READ_STRATEGIES["GraniteMoeHybridForCausalLM"] = strategies.NextTokenStrategy
    main()
