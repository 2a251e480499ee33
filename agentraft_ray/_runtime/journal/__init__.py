"""Recording and replay of a step's calls, so that an interruption does not change its result.

- `step_journal`: the operations behind `ctx.call`, `ctx.once`, `ctx.ask` and `ctx.run`.
- `call`: running, recording and replaying one call.
- `execution`: the state of one execution of a step, including outages and suspension.
- `effects`: effects and child runs, which must not run twice.
- `identity`: the ids of declared effects.
- `outcomes`: the exceptions that show that an effect was not performed.
- `write_requests`: the HTTP requests with which an effect may have changed something.
- `fence`: the check that no fork has replaced the run.
- `guarded_effects`: effects that must pass the rules of a guard.
- `effect_arguments`: the arguments of a function that `Guard.effect` has declared.
- `gate`: the order of guarded effects, and the limit on blocked calls.
- `questions`: questions and the validation of their answers.
- `recording`: the arguments and results that appear in a step's trace.
- `scopes`: the paths that identify calls.
- `delivery`: the order in which outcomes reach step code.
- `cancellation`: deferring a cancellation to a reproducible point.
- `failures`: classifying, recording and rebuilding exceptions.
- `interception`: the hook with which an evaluation replaces calls and injects faults.
- `bridges`: access to the host's event loop from other threads and loops.

The rules for which calls a retry replays are in `agentraft_ray._protocol.journal`.
"""
