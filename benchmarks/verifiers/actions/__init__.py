"""How many failed runs and wrong writes of real agents do verifiers and guards catch?"""
