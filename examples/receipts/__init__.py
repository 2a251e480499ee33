"""A folder of receipts becomes a verified table; see docs/tutorials/documents.md.

python -m examples.receipts.make_receipts
python -m examples.receipts.read_receipts  # needs OPENAI_API_KEY and ANTHROPIC_API_KEY
"""
