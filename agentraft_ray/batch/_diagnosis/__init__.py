"""The diagnosis of a batch, which finds the steps that err and the cheapest protection for them.

It runs each step again on its stored inputs with a second model (probe), lets a strong model decide
the disputes (arbitrate), tests whether they change the result (follow), chooses votes by their gain
per dollar, and confirms them in an experiment on other rows.
"""
