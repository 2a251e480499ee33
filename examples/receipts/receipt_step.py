"""A step in which two models read a receipt."""

import datetime as dt
from decimal import Decimal

from pydantic import BaseModel

from agentraft_ray import Step, Vote, llm


class Receipt(BaseModel):
    """A till receipt."""

    shop: str
    date: dt.date
    total: Decimal


models = ["openai:gpt-6-luna", "anthropic:claude-haiku-5-5"]
read = Step("read", llm("Read this receipt: {file}", output=Receipt), vote=Vote(models))
