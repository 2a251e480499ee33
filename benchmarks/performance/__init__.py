"""What does a verified, durable step cost under realistic loads, here and in other systems?"""
