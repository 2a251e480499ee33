"""Records the calls of a running step and replays them, so that an interruption does not change
what the step does.

    step_journal   `StepJournal`: the operations behind `ctx.call`, `ctx.once`, `ctx.ask` and `ctx.run`
    call           how one call runs, is recorded and is replayed
    execution      one execution of a step: recording and replaying outcomes, outages and suspension
    effects        effects and child runs, which must not run twice
    guarded_effects  effects that must pass the rules of a guard
    gate           the order of guarded effects, and the limit on blocks
    questions      questions and the validation of their answers
    recording      the arguments and results that the trace of a step shows
    scopes         the paths that identify calls
    delivery       the order in which outcomes reach step code
    cancellation   holds back a cancellation until it is due
    failures       how exceptions are classified, recorded and rebuilt
    interception   the seam through which an evaluation replaces calls and injects faults
    bridges        how code on another thread or event loop reaches the host's event loop

The rules for what a retry replays are in `agentraft_ray._protocol.journal`.
"""
