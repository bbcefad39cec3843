"""Graphs from files. `reading` chooses the reader of a format, and `graphs` turns its result into a graph."""
