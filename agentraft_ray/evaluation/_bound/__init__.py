"""The certification of a bound on the wrong share of a step's shipped results."""
