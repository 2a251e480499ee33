"""The purchase of the first replies of one sample of one step.

If the batch's process has not called the model itself, as on a cluster, it sends one row's request
live to learn which output format the server accepts. If the process is killed meanwhile, that one
request is not booked, and is sent again.
"""

from dataclasses import replace

from agentraft_ray._core.protocol.data.messages import PrepaidReply
from agentraft_ray._files.file import File
from agentraft_ray._providers import ProviderConfig
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._providers.output_limits import rejects_output_limit
from agentraft_ray._providers.prices import PriceTable
from agentraft_ray._providers.prompt_request import PromptRequest, text_of
from agentraft_ray._util.outages import FINAL_FAULTS
from agentraft_ray.batch._jobs.collector import JobCollector, price_reply
from agentraft_ray.batch._jobs.draft import JobDraft, Order
from agentraft_ray.batch._jobs.faults import Patience, provider_fault
from agentraft_ray.batch._jobs.ledger import JobLedger
from agentraft_ray.batch._jobs.quoting import JobQuote, job_config, quote_request
from agentraft_ray.batch._jobs.scratch import ScratchList
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import FaultKind


class Buyer:
    """The buyer of one `FirstRequest` for many rows.

    A job cannot adapt to a rejected format or output limit. Unless this process has sent such a
    request before, the first row's request is therefore sent live, and its reply is stored.
    """

    def __init__(
        self,
        request: FirstRequest,
        bodies: ScratchList,
        ledger: JobLedger,
        collector: JobCollector,
        prices: PriceTable,
        outage_timeout_s: float,
    ) -> None:
        self.request = request
        self.draft = JobDraft(request, bodies, ledger, collector, prices, outage_timeout_s)
        self._ledger = ledger
        self._collector = collector
        self._prices = prices
        self._patience = Patience(outage_timeout_s)
        self._config = request.config
        self._accepted_limit: int | None = None  # The highest limit that is known to work, or 0.
        self._may_raise_limit = True

    def prepare(self, longest: int, *, has_budget: bool) -> None:
        """Set the output limit of the next job from the tokens of the longest recent output."""
        config = self.request.config
        default = job_config(self.request, 0, has_budget=False).max_tokens
        if not self._may_raise_limit:
            longest = min(longest, default)
        self._config = job_config(self.request, longest, has_budget=has_budget)
        if self._accepted_limit is None:
            self._accepted_limit = default if config.traits_key in loop_connections().traits else 0

    async def quote(self, prompt: PromptRequest) -> JobQuote | None:
        """Return a request for the job, or None if it should be live."""
        config = self._config
        try:
            user = await self._load_content(prompt)
        except AgentRaftError:  # The row's run reports the problem with its file.
            return None
        return quote_request(config, prompt.system, user, self._prices)

    async def _load_content(self, prompt: PromptRequest) -> Content:
        if not any(isinstance(part, File) for part in prompt.parts):
            return text_of(prompt.parts)
        loader = loop_connections().files[self._config.traits_key]
        async with loader.open_content(self._config, prompt.parts) as content:
            return content

    async def buy(self, order: Order, prompt: PromptRequest, body: bytes) -> bool:
        """Add a request to the next job. Return True if an earlier job was submitted for room."""
        if self._config.max_tokens > (self._accepted_limit or 0):
            await self._send_live(order, prompt)
            return False
        is_full = not self.draft.has_room_for(body)
        if is_full:
            await self.draft.submit()
        self.draft.add(order, body)
        return is_full

    async def _send_live(self, order: Order, prompt: PromptRequest) -> None:
        config = self._config
        while True:
            try:
                user = await self._load_content(prompt)
                reply = await self._collector.clients.send_live(config, prompt.system, user)
                break
            except Exception as error:  # noqa: BLE001 - an SDK may raise anything
                fault = provider_fault(error, config)
                if fault.kind is FaultKind.BAD_REQUEST or fault.kind in FINAL_FAULTS:
                    self._note_rejection(config, str(error))
                    return  # The row may be at fault. Its run reports the error.
                self._patience.tolerate(fault, f"call {config.endpoint} from this process")
            await self._collector.back_off(self._patience.waited_s)
        self._patience.reset()
        if reply is not None:
            self._accepted_limit = config.max_tokens
            text, cost = price_reply(config, reply, self._prices, in_job=False)
            request = self.request
            bought = PrepaidReply(
                step=request.step,
                sample=request.sample,
                digest=order.digest,
                job="",
                text=text,
                cost=cost,
                source=request.source,
            )
            await self._ledger.deliver_live(order.position, bought)

    def _note_rejection(self, config: ProviderConfig, message: str) -> None:
        if rejects_output_limit(message):
            self._may_raise_limit = False
            default = job_config(self.request, 0, has_budget=False).max_tokens
            self._config = replace(config, max_tokens=min(default, config.max_tokens))
