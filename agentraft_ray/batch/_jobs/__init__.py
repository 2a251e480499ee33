"""The purchase of a batch's first replies in the providers' jobs. See decision 0176."""
