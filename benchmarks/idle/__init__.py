"""How much CPU does a default cluster use while it has nothing to do?"""
