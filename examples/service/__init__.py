"""A web service that drafts replies to customers, and sends each one after a human's approval.

See docs/how-to/service.md.
"""
