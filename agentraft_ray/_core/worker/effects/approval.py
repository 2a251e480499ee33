"""The approval of one call of an effect by a human."""

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import GuardCheck, GuardVerdict
from agentraft_ray._core.protocol.data.messages import RefusedAction
from agentraft_ray._core.protocol.data.values import ActionKey, HumanDecision
from agentraft_ray._core.protocol.state.decisions import describe
from agentraft_ray._core.worker.effects.gate import Gate
from agentraft_ray._core.worker.effects.identity import EffectSpec
from agentraft_ray._core.worker.journal.asking import wait_for_answer
from agentraft_ray._core.worker.journal.call import StepCall
from agentraft_ray._core.worker.journal.questions import checked_question
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._values.readable import as_json
from agentraft_ray.taxonomy import MAX_HINT_CHARS

REFUSAL_HINT = "A reviewer refused it."
_NO_RULE = ""  # The question is asked only because of an earlier refusal.


class CallApproval:
    """The questions about a call, after a rule has abstained or a human has refused a similar call.

    The methods run on the host's loop. Their `position` is that of the effect's latest record, or
    -1. It makes an approval specific to one execution of the effect.
    """

    def __init__(
        self, call: StepCall, effect: EffectSpec, gate: Gate, entities: tuple[bytes, ...]
    ) -> None:
        self._call = call
        self._effect = effect
        self._gate = gate
        name = call.spec.name if effect.declared is None else effect.declared.name
        self._action = ActionKey(name, entities, effect.key + call.spec.arguments)

    async def refusal(self, position: int) -> GuardCheck | None:
        """Return a human's refusal of this call. It applies even if its rules now pass.

        An automatic retry receives the refusal again. Any other run of the step asks again.
        """
        gate = self._gate
        call = self._call
        declared = self._effect.declared
        if not (gate.asked or gate.refusals):
            return None
        rules = () if declared is None else declared.guard.rule_names(declared.name)
        for rule in (*rules, _NO_RULE):
            action = replace(self._action, rule=rule)
            is_refused = any(
                refusal.origin != "elsewhere" and refusal.decision.action == action
                for refusal in gate.refusals
            )
            if is_refused or (
                self.question_id(rule, position) in gate.asked
                and not await self.ask(position, rule)
            ):
                verdict = GuardVerdict(rule, "refused", call.spec.arguments, REFUSAL_HINT)
                return GuardCheck(call.public_name, rules, (verdict,))
        return None

    def is_missing(self, position: int, check: GuardCheck | None) -> bool:
        """Return True if an earlier refusal covers the call, and no human has approved it."""
        if self._earlier() is None:
            return False
        gate = self._gate
        rules = (*(check.rules if check else ()), _NO_RULE)
        return gate.approved.isdisjoint(self.question_id(rule, position) for rule in rules) and (
            gate.approved_tools.isdisjoint(
                (outer, self._action.name) for outer in self._call.scope.ancestors
            )
        )

    def question_id(self, rule: str, position: int) -> bytes:
        """Return the id of a rule's question. It omits the reason, which may vary."""
        call = self._call
        parts = (call.ctx.step_name.encode(), call.id, call.spec.arguments, rule.encode())
        return digest_of_parts(b"guard", *parts, b"%d" % position)[:16]

    async def ask(self, position: int, rule: str = _NO_RULE, reason: str = "") -> bool:
        """Return True if a human approves the call. Suspend the step until there is an answer."""
        execution = self._call.execution
        question_id = self.question_id(rule, position)
        text = f"May {self._action.name} run with {as_json(self._effect.arguments)}?"
        if rule:
            text += f" The rule {rule} could not decide. {reason[:MAX_HINT_CHARS]}".rstrip()
        if earlier := self._earlier():
            text += f" ({describe(earlier)})"
        max_chars = execution.limits.max_payload_bytes
        question = checked_question(text, ("yes", "no"), None, None, None, max_chars)
        question = replace(question, action=replace(self._action, rule=rule))
        self._gate.asked.add(question_id)
        if await wait_for_answer(execution, self._call.scope, question_id, question) == "yes":
            self._gate.approved.add(question_id)
        return question_id in self._gate.approved

    def _earlier(self) -> HumanDecision | None:
        refusals = reversed(self._gate.refusals)
        return next((refusal.decision for refusal in refusals if self._is_covered(refusal)), None)

    def _is_covered(self, refusal: RefusedAction) -> bool:
        refused = refusal.decision.action
        own = self._action
        if refused is None or refused.name != own.name:
            return False
        if refused.call == own.call or not {*refused.entities}.isdisjoint(own.entities):
            return True
        # Within one attempt, calls without entities are usually different items of a list.
        return not (refused.entities and own.entities) and refusal.origin != "attempt"
