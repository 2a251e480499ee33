"""Communication between actors: messages, direct connections and worker pools."""
