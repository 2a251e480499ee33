"""Planted bugs, each with a sequence that exposes it and the rule of the oracle that it breaks."""

from collections.abc import Callable
from operator import methodcaller as call
from typing import Any, NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler import versions
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine import forking, recovery
from agentraft_ray._core.engine.entities import table
from agentraft_ray._core.log import inherited_decisions, lineage, reopening, traces
from agentraft_ray._core.log.inherited_retention import InheritedRetention
from agentraft_ray._core.protocol.data.plan import Plan, StepSpec
from agentraft_ray._core.protocol.folding.decisions import add_decision
from agentraft_ray._core.protocol.folding.holders import _release_effects, note_holder
from agentraft_ray._core.protocol.rules import blame, stopping
from agentraft_ray._core.protocol.state.decisions import Decisions
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.worker.effects import effect_call
from agentraft_ray._core.worker.effects.accounting import Accounting
from agentraft_ray._core.worker.effects.catalog import EffectCatalog
from agentraft_ray._core.worker.effects.child_call import ChildCall
from agentraft_ray._core.worker.effects.effect_call import EffectCall
from agentraft_ray._core.worker.effects.entity_lease import EntityLease
from agentraft_ray._core.worker.effects.history import EffectHistory
from agentraft_ray._core.worker.effects.identity import EffectIds
from agentraft_ray._core.worker.effects.outcomes import Failure
from agentraft_ray._core.worker.effects.rule import Obstacles
from agentraft_ray._core.worker.effects.rule_check import RuleCheck
from agentraft_ray._core.worker.journal.asking import wait_for_answer
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._files.tables import delimited
from agentraft_ray._patches.write_requests import WriteRequests
from agentraft_ray.batch._planning import planner
from agentraft_ray.batch._quality import corrections
from agentraft_ray.batch._rows import code_labels, generations
from agentraft_ray.batch._running import command_executor
from agentraft_ray.checkpoint import _holds
from agentraft_ray.checkpoint._archive.files import ArchiveFiles
from agentraft_ray.checkpoint.redis import _adoption, _group_commit, _server_calls
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns
from agentraft_ray.checkpoint.redis._archiver import Archiver
from agentraft_ray.checkpoint.redis._sealed_rows import SealedRows
from agentraft_ray.client._erasure import eraser, scope
from agentraft_ray.guard import Guard
from agentraft_ray.guard._calls import CallQuery
from tests.system.operations.agent import Agent
from tests.system.operations.bank import LARGE_AMOUNT, Refund
from tests.system.operations.machine import Operations
from tests.system.operations.payouts import Mishap, Release
from tests.system.operations.release_machine import Release as ServiceRelease
from tests.system.operations.rollbacks.program import Payer, Program
from tests.system.operations.tickets import Code
from tests.system.operations.world import Trouble
from tests.system.simulator.mutants import Bug, always, everywhere, planted, returns_later

Sequence = Callable[[Any], object]


class Mutant(NamedTuple):
    rule: str
    planted: Bug
    sequence: Sequence
    subject: str = "runs"
    store: str = "memory"


def with_backups(rule: str, bug: Bug, *operations: Sequence) -> Mutant:
    return Mutant(rule, bug, chain(call("start"), *operations), "backups", "sealed")


def paying(*amounts: int, route: str = "plain/direct", **options: Any) -> Code:
    return Code(route, Agent(tuple(Refund(17, amount) for amount in amounts)), **options)


def start(code: Code, *faults: str, **trouble: Any) -> Sequence:
    return lambda state: state.start(code, Trouble(faults, **trouble))


def chain(*parts: Sequence) -> Sequence:
    return lambda state: [part(state) for part in parts]


def race(state: Operations) -> None:
    state.concurrent_runs(paying(20), paying(20), Trouble(point="before paying"))


def wait(state: Operations) -> None:
    state.wait_for_unknown_effect("plain/direct", "plain/direct", "timeout after")


def calls_the_function(_: Any) -> Any:
    return lambda self, declared, args, kwargs: declared.function(*args, **kwargs)


def omits_the_ordinal(_: Any) -> Any:
    return lambda self, effect, scope, is_nested: effect.key


def adds_the_step(find: Any) -> Any:
    return lambda self, *args, **options: find(self, *args, **options) + self._step


def keeps_verdicts(check: Any) -> Any:
    known: dict[object, Any] = {}

    async def cached(self: RuleCheck, *args: Any) -> Any:
        known[self] = known.get(self) or await check(self, *args)
        return known[self]

    return cached


def returns_the_first_run(_: Any) -> Any:
    async def first(logs: Any, forks: Any) -> str:
        return next(iter(forks.origins.values()))

    return first


def lists_unknown_as(wrong: str) -> Any:
    return lambda action: (
        lambda record, run_id, step, status: action(
            record, run_id, step, wrong if status == "unknown" else status
        )
    )


def omits_failures(actions: Any) -> Any:
    async def filtered(*args: Any) -> Any:
        return [action for action in await actions(*args) if action.status != "failed"]

    return filtered


def ends_leases_with(wrong: str, instead_of: str) -> Any:
    return lambda end: (
        lambda self, operation: end(self, wrong if operation == instead_of else operation)
    )


def holds_copies(_: Any) -> Any:
    return lambda self, record: self.holders.setdefault(record.id, record.step)


CRASH_BEFORE_THE_START = start(paying(20), event="crash", point="after the rules")

BUGS = {
    "writes_unobserved": Mutant(
        "ledger",
        planted((WriteRequests, "may_have_succeeded", lambda _: False)),
        start(paying(20), "400 after"),
    ),
    "error_means_not_performed": Mutant(
        "twice",
        planted((EffectCall, "_classify", always(Failure("not performed")))),
        start(paying(20), "bug after"),
    ),
    "lost_effect_restarted": Mutant(
        "twice",
        planted((effect_call, "ask_for_outcome", returns_later("absent"))),
        start(paying(20), event="crash"),
    ),
    "fork_without_ledger": Mutant(
        "twice",
        planted(
            (forking, "_later_effects", always([])),
            (lineage, "_missing_effects", returns_later(())),
        ),
        chain(start(paying(20)), Operations.fork),
    ),
    "sibling_fork_unread": Mutant(
        "twice",
        planted((lineage, "_missing_effects", returns_later(()))),
        chain(CRASH_BEFORE_THE_START, Operations.fork, lambda state: state.fork(pick=1)),
    ),
    "live_fork_unnoticed": Mutant(
        "twice",
        planted((EffectHistory, "is_current", returns_later(True))),
        start(paying(20), event="live fork", point="after the rules"),
    ),
    "shown_effect_is_reworded": Mutant(
        "reworded",
        planted((Accounting, "_find_repeated", returns_later([]))),
        chain(start(paying(20, route="pydantic_ai/tool")), call("reword")),
    ),
    "replayed_effect_is_reworded": Mutant(
        "reworded",
        planted((Accounting, "_find_repeated", returns_later([]))),
        start(Code("recorded/tool", Agent((Refund(17, 20),), rewords=True)), rejections=1),
    ),
    "renamed_step_forgets": Mutant(
        "question",
        planted((EffectIds, "earlier", always(None))),
        chain(start(paying(20, policy="repeatable")), Operations.rename),
    ),
    "second_step_pays_again": Mutant(
        "twice",
        planted((EffectIds, "find", adds_the_step)),
        start(paying(20, layout="in sequence")),
    ),
    "both_steps_get_the_receipt": Mutant(
        "receipt",
        planted(*everywhere(note_holder, always(None))),
        start(paying(20, layout="in sequence")),
    ),
    "moved_effect_counts_as_a_repeat": Mutant(
        "receipt",
        planted(
            *everywhere(note_holder, holds_copies), *everywhere(_release_effects, always(None))
        ),
        chain(start(paying(20)), call("rearrange", "moved")),
    ),
    "direct_call_unguarded": Mutant(
        "verdict",
        planted((StepJournal, "perform", calls_the_function)),
        start(paying(20, route="plain/thread pool")),
    ),
    "verdict_outlives_a_wait": Mutant(
        "verdict",
        planted((RuleCheck, "check", keeps_verdicts)),
        start(paying(20, route="plain/ctx.once with key"), "429 before"),
    ),
    "no_entity_lease": Mutant("rules", planted((Guard, "lease_keys", always(((), False)))), race),
    "earlier_calls_unmatched": Mutant(
        "rules",
        planted((CallQuery, "matches", always(False))),
        start(paying(20, 30, policy="once per order")),
    ),
    "abstention_approves_itself": Mutant(
        "approval",
        planted(*everywhere(wait_for_answer, returns_later("yes"))),
        start(paying(LARGE_AMOUNT)),
    ),
    "unclear_answer_is_yes": Mutant(
        "approval",
        planted((StepJournal, "clarify", always(True))),
        chain(start(paying(20, route="plain/consent")), lambda state: state.answer("unclear")),
    ),
    "unknown_listed_as_performed": Mutant(
        "ledger",
        planted((traces, "_action", lists_unknown_as("succeeded"))),
        start(paying(20), "timeout before"),
    ),
    "unknown_listed_as_failed": Mutant(
        "ledger",
        planted((traces, "_action", lists_unknown_as("failed"))),
        start(paying(20), "timeout after"),
    ),
    "refusal_listed_as_unknown": Mutant(
        "ledger",
        planted((EffectCall, "_classify", always(Failure("unknown")))),
        start(paying(20), "402 before"),
    ),
    "declined_execution_omitted": Mutant(
        "ledger",
        planted((traces.CallReader, "actions", omits_failures)),
        start(paying(20), "declined before"),
    ),
    "origin_stays_active": Mutant(
        "replaced",
        planted((lineage, "_active_run", returns_the_first_run)),
        chain(CRASH_BEFORE_THE_START, Operations.fork, Operations.another_process),
    ),
    "replayed_effect_counts_as_skipped": Mutant(
        "question",
        planted((EffectHistory, "note_replay", always(True))),
        chain(start(paying(20, LARGE_AMOUNT)), call("answer")),
    ),
    "unknown_effect_frees_its_entity": Mutant(
        "lease", planted((EntityLease, "end", ends_leases_with("resolve", "leave"))), wait
    ),
    "performed_effect_keeps_its_entity": Mutant(
        "lease", planted((EntityLease, "end", ends_leases_with("leave", "resolve"))), race
    ),
    "waiting_run_not_woken": Mutant("hang", planted((table, "push", returns_later(None))), wait),
    "repeatable_effect_runs_once": Mutant(
        "progress",
        planted((EffectIds, "find", omits_the_ordinal)),
        start(paying(20, 20, policy="repeatable")),
    ),
}


def in_batch(rule: str, patch: Any, *operations: Sequence) -> Mutant:
    return Mutant(rule, planted(patch), chain(*operations), "batches")


def clears_the_result(original: Any) -> Any:
    return lambda *args: replace(original(*args), kept=None)


PAID, UNPAID = call("start", Release()), call("start", Release(), "before paying")
IN_REVIEW = call("start", Release(needs_approval=True, family="TypedDict"))
CORRECT, APPROVE = call("edit_input", "a", 30), call("approve_batch")

BUGS |= {
    "retry_ignores_the_input": in_batch(
        "input",
        (planner, "record_input_change", lambda _: lambda entry, row: entry),
        UNPAID,
        call("edit_input", "a", 30, "retry"),
    ),
    "earlier_input_may_act": in_batch(
        "input",
        (lineage._Lineage, "excludes", always(False)),
        IN_REVIEW,
        APPROVE,
        call("run_batch", mishap=Mishap("before paying")),
        CORRECT,
        call("cancel_row", "a"),
        call("retry_by_run_id"),
    ),
    "renamed_field_is_read": in_batch(
        "input",
        (StepSpec, "had_other_keys", always(False)),
        IN_REVIEW,
        APPROVE,
        call("edit_code", "field"),
    ),
    "moved_effect_runs_again": in_batch(
        "twice",
        (Accounting, "_decide", returns_later(Obstacles([], []))),
        PAID,
        call("edit_code", "payer", None),
        call("retry_batch", {"stale": True}),
    ),
    "fork_not_erased": Mutant(
        "erased",
        planted((scope.RunGraph, "_join", always(None))),
        chain(start(paying(20)), call("fork"), call("erase")),
    ),
    "row_not_erased": in_batch(
        "erased", (eraser, "_erase_rows", returns_later(None)), PAID, call("erase_row", "a")
    ),
    "paid_row_not_held": in_batch("held", (Entry, "has_effects", lambda _: False), PAID, CORRECT),
    "failed_fork_clears_the_result": in_batch(
        "result",
        (generations, "_next_generation", clears_the_result),
        PAID,
        call("fork_batch", "decide", {}, Mishap("deciding")),
    ),
    "outdated_result_unmarked": in_batch(
        "label", (Entry, "is_outdated", lambda _: False), PAID, CORRECT
    ),
    "prompt_edit_unnoticed": Mutant(
        "label",
        planted(
            (versions._Survey, "describe", always(None)),
            (code_labels, "_is_same", always(True)),
        ),
        chain(PAID, call("edit_code", "prompt")),
        "batches",
    ),
    "changed_step_kept": in_batch(
        "label",
        (generations.Generations, "_find_changed_steps", returns_later(frozenset())),
        UNPAID,
        call("edit_code", "prompt", "retry"),
    ),
    "rejected_plan_applied": in_batch(
        "plan",
        (command_executor, "reject", always(None)),
        PAID,
        call("edit_code", "prompt"),
        call("edit_input", "c", 30),
    ),
    "formula_exported": in_batch(
        "export",
        (delimited, "escape_cell", lambda _: lambda text, *_: text),
        PAID,
        call("export_batch"),
    ),
}


def uses_own_settings(_: Any) -> Any:
    async def of(self: InheritedRetention, sources: dict[str, str]) -> Any:
        return dict.fromkeys(sources, self._store.retention)

    return of


def admits_sealed_rows(script: str) -> str:
    return script.replace("return {'sealed'}", "")


MONTH = call("prune_or_wait_a_month")
NOT_INHERITED = (InheritedRetention, "of", uses_own_settings)
NOT_NEEDED = (_holds, "_find_needed_runs", returns_later(frozenset()))

BUGS |= {
    "fork_has_other_retention": Mutant(
        "retention",
        planted(NOT_INHERITED),
        chain(start(paying(20)), call("other_retention", 1), call("fork")),
    ),
    "row_has_other_retention": in_batch(
        "retention", NOT_INHERITED, PAID, call("other_retention", 3650), call("edit_input", "c", 30)
    ),
    "needed_child_expires": Mutant(
        "needed",
        planted(NOT_NEEDED),
        chain(start(paying(20, route="plain/child run", needs_approval=True)), MONTH),
    ),
    "needed_row_pruned": in_batch("needed", NOT_NEEDED, PAID, call("prune_or_wait_a_month", True)),
    "rows_never_swept": in_batch("leak", (_holds, "sweep", returns_later(None)), PAID, MONTH),
    "expired_name_reused": in_batch(
        "reuse", (BatchTable, "has_expired", returns_later(False)), PAID, MONTH
    ),
}


def in_review(rule: str, bug: tuple[Any, str, Any], *operations: Sequence) -> Mutant:
    return Mutant(rule, planted(bug), chain(call("start", 2), *operations), "reviews")


NEW_PROMPT = call("edit_step", "version")
ACCEPT, REJECT = call("accept", 30), call("reject")

NO_DECISIONS = (forking, "lineage_decisions", returns_later(()))

BUGS |= {
    "fork_without_decisions": in_review(
        "decision", NO_DECISIONS, ACCEPT, NEW_PROMPT
    )._replace(  # A fork reads its lineage again when it is resumed.
        planted=planted(NO_DECISIONS, (recovery, *NO_DECISIONS[1:]))
    ),
    "retry_without_decisions": in_review(
        "decision",
        (reopening, "lineage_decisions", returns_later(())),
        REJECT,
        call("retry_undecided"),
    ),
    "rejected_value_ships": in_review(
        "rejected", (Decisions, "outcome", always("continue")), REJECT, *[NEW_PROMPT] * 4
    ),
    "unapplied_decision_dropped": Mutant(
        "decision",
        planted(*everywhere(add_decision, always(None))),
        chain(call("start", 2), call("accept", 30, resumes=False), NEW_PROMPT),
        "reviews",
    ),
    "renamed_step_forgets": in_review(
        "decision",
        (inherited_decisions, "replacement_steps", always([])),
        ACCEPT,
        call("edit_step", "step"),
    ),
    "correction_not_exported": in_review(
        "decision", (corrections, "refresh", returns_later(None)), call("correct", 30)
    ),
    "renamed_file_is_new": Mutant(
        "twice",
        planted(
            (planner.Planner, "_find_renames", returns_later(None)),
            (planner.Planner, "_find_rejection_reasons", always({})),
        ),
        chain(call("start"), call("decide", renames=True)),
        "renames",
    ),
    "fork_votes_again": in_review(
        "sample", (forking, "copied_samples", always([])), call("retry_undecided")
    ),
}

NO_REFUSALS = planted((Decisions, "refusals", always([])))

BUGS |= {
    "refused_action_forgotten": Mutant("refused", NO_REFUSALS, call("start"), "refusals"),
    "refused_start_forgotten": Mutant(
        "refused", NO_REFUSALS, call("start", approve_before=True), "refusals"
    ),
    "rollback_ignores_effects": Mutant(
        "blame",
        planted((blame, "started_effects", always({}))),
        call("start", "step", "book", 1, None),
        "blame",
    ),
    "admission_ignores_sealed_rows": Mutant(
        "twice",
        planted(
            (_group_commit, "TRANSITION", admits_sealed_rows),
            (_server_calls, "TRANSITION", admits_sealed_rows),
        ),
        chain(call("start", Release()), call("stall_driver")),
        "batches",
        "sealed",
    ),
    "label_not_sent": in_review(
        "decision", (corrections, "deliver", returns_later(0)), call("label", None)
    ),
}


def in_rollback(rule: str, bug: Bug, payer: Payer, *operations: Sequence, **shape: Any) -> Mutant:
    sequence = chain(call("start", Program((payer,), **shape)), *operations)
    return Mutant(rule, bug, sequence, "rollbacks")


BUGS |= {
    "undone_effect_keeps_its_key": in_rollback(
        "bank",
        planted((EffectCatalog, "key_of", always("key"))),
        Payer("reads key"),
    ),
    "blame_stops_no_attempt": in_rollback(
        "stopped",
        planted((stopping, "end_attempts", always(None))),
        Payer(lines=2),
        audits_early=True,
        patience_s=60,
    ),
    "timed_out_child_goes_on": in_rollback(
        "stopped",
        planted((ChildCall, "_stop", returns_later(None))),
        Payer(express="hangs", place="grandchild", lines=2),
    ),
    "undone_receipt_ships": in_rollback(
        "bank",
        planted((RunState, "steps_to_redo", always([]))),
        Payer(),
        call("finish", "reverses early"),
        call("fork", "book", reverses=0),
    ),
    "new_check_repeats_the_others": Mutant(
        "check",
        planted(
            (
                CompiledPipeline,
                "new_verifier_of",
                lambda _: lambda it, step, standing: it.verifier_of(step),
            )
        ),
        chain(call("start", Program()), call("add_check", "read"), call("add_check", "read")),
        "checks",
    ),
    "release_skips_a_check": Mutant(
        "release",
        planted((Plan, "lacking_checks", always({}))),
        chain(
            call("start", ServiceRelease(has_check=True)),
            call("deploy", ServiceRelease()),
            call("decide", approves=False),
        ),
        "releases",
    ),
    "rolled_back_release_skips_a_step": Mutant(
        "release",
        planted((Plan, "find_losses", always([]))),
        chain(
            call("start", ServiceRelease(has_redact=True)),
            call("deploy", ServiceRelease()),
            call("decide"),
        ),
        "releases",
    ),
    "superseded_page_is_deleted": with_backups(
        "backup",
        planted((Archiver, "_is_kept", returns_later(False))),
        call("back_up"),
        call("change", "edit"),
        call("restore"),
    ),
    "other_folder_takes_a_page": with_backups(
        "backup",
        planted(
            (SealedRows, "is_elsewhere", returns_later(False)),
            (
                ArchivedRuns,
                "read_own_page",
                lambda _: lambda it, name: it._read(name, call("page", name))[1],
            ),
        ),
        call("change_from_another_folder", "edit"),
    ),
    "later_files_are_not_adopted": with_backups(
        "remnant",
        planted((_adoption, "_transfer", lambda real: lambda own, _, it: real(own, None, it))),
        call("back_up"),
        call("change", "edit"),
        call("restore"),
        call("erase"),
    ),
    "query_reads_superseded_pages": with_backups(
        "query", planted((ArchiveFiles, "mark", always(None))), call("change", "edit")
    ),
    "changed_once_is_a_dead_end": in_rollback(
        "finish", planted((EffectHistory, "has_requested", always(True))), Payer("once")
    ),
}
