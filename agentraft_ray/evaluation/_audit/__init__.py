"""Audits of a batch's labelled sample: the error rate, and a bound on it."""
