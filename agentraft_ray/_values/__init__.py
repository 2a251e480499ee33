"""Values of users' types: how instances are taken apart, what annotations mean, and whether a value
fits one. Nothing is stored here.
"""
