"""How the actors of a cluster communicate: messages, direct connections, and pools of workers."""
