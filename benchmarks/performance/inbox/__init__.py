"""The cost of the review inbox's first page."""
