"""Reads the user's code: bytecode, syntax trees, closures and the objects that they refer to.

What is read here may choose a speed or refuse a reuse. It never decides what a run means.
"""
