"""Small modules that all layers use: random streams, state trees, write errors, processes, and aliases."""
