"""The comparison of an input with its batch, and the forecasts of a plan."""
