"""Read each file in receipts/ with two models, and write the table to receipts.csv."""

import datetime as dt
from decimal import Decimal

from pydantic import BaseModel

from agentraft_ray import Step, Vote, llm, wrap


class Receipt(BaseModel):
    """A till receipt."""

    shop: str
    date: dt.date
    total: Decimal


models = ["openai:gpt-6-luna", "anthropic:claude-haiku-5-5"]
read = Step("read", llm("Read this receipt: {file}", output=Receipt), vote=Vote(models))
batch = wrap(read, store="embedded").batch("receipts/", name="october")
batch.run()
batch.export("receipts.csv")
print(batch.to_pandas())
