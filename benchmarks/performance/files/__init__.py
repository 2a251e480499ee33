"""The cost of preparing photos and PDFs for models."""
