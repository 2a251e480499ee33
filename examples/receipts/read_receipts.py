"""Read each file in receipts/ with two models, and write the table to receipts.csv."""

from receipt_step import read

from agentraft_ray import wrap

batch = wrap(read, store="embedded").batch("receipts/", name="october")
batch.run()
batch.export("receipts.csv")
print(batch.to_pandas()[["shop", "date", "total", "status"]])
