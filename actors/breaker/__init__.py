"""Circuit breakers shared by the whole cluster: the actor that keeps them, and each coordinator's
local copy.
"""
