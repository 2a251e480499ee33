"""The metering of model calls: their permits, their cost and the budgets that they share."""
