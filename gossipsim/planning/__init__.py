"""Checks a plan and estimates its cost before anything is written.

preflight    builds the parts of every run once, and reports everything that cannot work
preview      the output of `gossipsim plan` and `--dry-run`, with bytes, memory and seconds from a few rounds
memory       limits these checks to the free memory
"""
