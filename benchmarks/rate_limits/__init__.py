"""Does a rate limit hold across the workers of a cluster, and is it used in full?"""
