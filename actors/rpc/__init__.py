"""Communication between actors: messages, batched Ray calls and worker pools."""
