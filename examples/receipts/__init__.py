"""A folder of receipts becomes a verified table; see docs/tutorials/documents.md.

python examples/receipts/make_receipts.py
python examples/receipts/read_receipts.py  # needs OPENAI_API_KEY and ANTHROPIC_API_KEY
"""
