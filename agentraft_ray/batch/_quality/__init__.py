"""The grading, correction and comparison of a batch's results."""
