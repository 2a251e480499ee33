"""Does any process of a cluster keep growing under a steady load?"""
