"""The command line of the benchmarks."""

import sys
from collections.abc import Sequence

import click

from agentraft_ray.errors import AgentRaftError, InvalidConfig
from benchmarks.harness.suite import Entry, Suite

FAILED, USAGE_ERROR, INTERRUPTED = 1, 2, 130

_FAULTS = Suite(
    "How much does AgentRaft help if models err?",
    {
        "sweep": Entry(
            "faults.command:main", "How often does a wrong result ship in a simulation?", ("bench",)
        ),
        "detection": Entry(
            "faults.detection.command:main",
            "What does it cost to test a fault in a recorded run?",
            ("cluster", "grounding"),
        ),
        "million": Entry(
            "faults.million.command:main",
            "Does a run of a million dependent steps end without an error?",
            ("cluster",),
        ),
    },
)
_CHAINS = Suite(
    "What do checks, retries and rollbacks achieve with a real model?",
    {
        "statements": Entry("chains.command:main", "How often is a long chain right?", ("openai",)),
        "fine-tune": Entry("chains.fine_tune:main", "Train a model for those chains.", ("openai",)),
        "addresses": Entry(
            "chains.addresses:main", "How good is the pipeline of `make run`?", ("openai",)
        ),
    },
)
_CHAOS = Suite(
    "Does a cluster survive crashes and sustained load?",
    {
        "campaign": Entry(
            "chaos.command:main", "Do the guarantees hold while processes are killed?", ("cluster",)
        ),
        "soak": Entry(
            "chaos.soak.command:main",
            "Does any process keep growing under a steady load?",
            ("bench", "cluster"),
        ),
    },
)
_VERIFIERS = Suite(
    "How accurate and how fast are the verifiers?",
    {
        "accuracy": Entry(
            "verifiers.command:main", "Which wrong outputs are caught?", ("bench", "grounding")
        ),
        "actions": Entry(
            "verifiers.actions.command:main",
            "Which failed runs and wrong writes of real agents are caught?",
            ("grounding",),
        ),
        "classes": Entry(
            "verifiers.classes:main",
            "Can a classifier that learns from a batch guard or replace a large model?",
            ("openai",),
        ),
        "drift": Entry(
            "verifiers.drift:main",
            "Does a batch with a trained first stage notice new classes?",
            ("openai",),
        ),
        "validity": Entry(
            "verifiers.validity:main",
            "Do injected faults predict which real errors a check stops?",
            ("grounding",),
        ),
        "hosted": Entry(
            "verifiers.speed:hosted",
            "What does LLMVerifier add to a provider's SDK?",
            ("bench", "grounding"),
        ),
        "spans": Entry("verifiers.spans:main", "What does a fine-tuned span model catch?"),
        "served": Entry(
            "verifiers.speed:served", "How fast is a model on vLLM?", ("bench", "grounding")
        ),
        "prepare": Entry(
            "verifiers.prepare:main", "Convert RAGTruth, or select outputs for training."
        ),
        "fit-faithfulness": Entry(
            "verifiers.fit_faithfulness:main",
            "Fit the weights of FaithfulnessVerifier.",
            ("bench", "grounding"),
        ),
    },
)
_VERSIONS = Suite(
    "Can a comparison tell whether a new version is better?",
    {
        "verdicts": Entry(
            "versions.verdicts:main", "How often do 80 labels find the better model?"
        ),
        "scale": Entry(
            "versions.scale:main", "What does it cost to compare two large batches?", ("batch",)
        ),
    },
)
_HISTORY = Suite(
    "What do finished runs cost, and does the archive keep them?",
    {
        "memory": Entry(
            "performance.history.command:memory",
            "Can more runs finish than fit in memory?",
            ("archive",),
        ),
        "lists": Entry(
            "performance.history.command:lists", "What do lists and totals cost?", ("archive",)
        ),
        "kills": Entry(
            "performance.history.command:kills", "Does the archive survive crashes?", ("archive",)
        ),
    },
)
_PERFORMANCE = Suite(
    "How much time and memory does AgentRaft need?",
    {
        "steps": Entry(
            "performance.steps.command:main",
            "What does a step cost in AgentRaft and in other systems?",
        ),
        "rows": Entry(
            "performance.rows.command:main",
            "What does a typed prompt cost per row, here and in other systems?",
            ("cluster", "openai"),
        ),
        "store-ceiling": Entry(
            "performance.rows.ceiling:main",
            "How many rows per second can one Valkey server store?",
            ("openai",),
        ),
        "interfaces": Entry(
            "performance.interfaces.command:main",
            "What does each feature cost through each interface, at two sizes?",
            ("cluster", "folders", "openai", "serve"),
        ),
        "bill": Entry(
            "performance.bill.command:main",
            "What do providers charge for a verified batch, and for a plain loop?",
            ("anthropic", "files", "openai"),
        ),
        "jobs": Entry(
            "performance.jobs.command:main",
            "How much memory do rows take while they wait for providers' jobs?",
            ("openai",),
        ),
        "files": Entry(
            "performance.files.command:main",
            "What does it cost to prepare photos and PDFs?",
            ("anthropic", "files", "openai"),
        ),
        "folders": Entry(
            "performance.folders.command:main",
            "What do an attempt and a tool call cost in a step that edits a repository?",
            ("folders",),
        ),
        "long-agent": Entry(
            "performance.long_agent.command:main",
            "Does the cost of a turn stay constant as an agent runs longer?",
        ),
        "trials": Entry("performance.trials.command:main", "What does a fault trial cost?"),
        "million-trials": Entry(
            "performance.trials.million:main",
            "Does an evaluation of a million trials survive crashes?",
            ("bench", "cluster", "report"),
        ),
        "history": _HISTORY,
        "calls": Entry(
            "performance.calls.command:main",
            "What do agents and documents cost each process of a cluster?",
            ("bench", "cluster"),
        ),
        "idle": Entry(
            "performance.idle.command:main",
            "How much CPU does an idle cluster use?",
            ("bench", "cluster"),
        ),
        "million-rows": Entry(
            "performance.batch.million:main",
            "Does a batch of a million rows survive the loss of a node and of its driver?",
            ("cluster",),
        ),
        "batch": Entry(
            "performance.batch.command:main",
            "Does a batch run in constant memory, and as fast as Ray Data?",
            ("cluster",),
        ),
        "slow-rows": Entry(
            "performance.batch.slow_rows:main",
            "Does map_dataset keep its slots busy while a few rows are slow?",
            ("cluster",),
        ),
        "adaptive": Entry(
            "performance.adaptive.command:main",
            "Does a batch find the right concurrency by itself?",
            ("cluster", "openai"),
        ),
        "slots": Entry(
            "performance.slots.command:main",
            "Does a default batch keep a self-hosted model busy?",
            ("cluster", "openai", "ray-serve", "vllm-client"),
        ),
        "waiting": Entry(
            "performance.waiting.command:main",
            "How much memory does a run hold while it waits for a human?",
            ("bench", "cluster"),
        ),
        "adoption": Entry(
            "performance.adoption.command:main",
            "What does a restart cost, and how soon does another replica take over?",
            ("bench", "serve"),
        ),
        "inbox": Entry(
            "performance.inbox.command:main",
            "Does the review inbox slow down as more items wait?",
            ("bench",),
        ),
        "rate-limits": Entry(
            "performance.rate_limits.command:main",
            "Does a rate limit hold across workers, and is it used in full?",
            ("cluster", "openai"),
        ),
        "commands": Entry(
            "performance.commands.command:main",
            "How soon does an approval or a cancellation take effect?",
        ),
        "concurrency": Entry(
            "performance.concurrency.command:main",
            "How many steps can be in progress at the same time?",
        ),
    },
)
SUITES = Suite(
    "Run a benchmark. Add --quick for a first look.",
    {
        "faults": _FAULTS,
        "data": Entry("datasets.command:main", "Download and convert a public data set."),
        "chains": _CHAINS,
        "chaos": _CHAOS,
        "verifiers": _VERIFIERS,
        "versions": _VERSIONS,
        "diagnose": Entry(
            "diagnose.command:main", "Does a diagnosis protect the right steps?", ("bench",)
        ),
        "bounds": Entry("consensus.bounds:main", "Do error bounds hold, and with how many labels?"),
        "consensus": Entry(
            "consensus.command:main",
            "How many wrong results of real models does a vote stop?",
            ("bench",),
        ),
        "nodes": Entry(
            "nodes.command:main",
            "Do the checked nodes of a graph match a split by hand?",
            ("openai",),
        ),
        "performance": _PERFORMANCE,
        "self-check": Entry(
            "self_check.command:main",
            "Do training and serving work on your GPU cluster?",
            ("ray-serve", "vllm-client"),
        ),
    },
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the selected benchmark and return its exit code."""
    try:
        return int(SUITES.main(arguments, "python -m benchmarks", standalone_mode=False) or 0)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort as error:
        if isinstance(error.__cause__, EOFError):  # Click mistakes a truncated file for Ctrl-D.
            raise error.__cause__ from None
        print("benchmarks: stopped", file=sys.stderr)
        return INTERRUPTED
    except (AgentRaftError, OSError, RuntimeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return USAGE_ERROR if isinstance(error, InvalidConfig) else FAILED


if __name__ == "__main__":
    sys.exit(main())
