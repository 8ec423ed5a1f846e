"""Prefetching of micro-batches in a forked process.

A thread would share the global generators, which the training also reseeds, and datasets often cannot be pickled. The
worker is forked only once reading has proved slow and the rank has memory for the copied pages.

If the worker fails, or is late by three step times and at least 2 s, the rank reads the micro-batch itself, so
tracebacks and hang detection see the user's stack. The rank also repeats the 1st, 2nd, 4th, 8th, … prefetched read. A
difference ends prefetching, or fails the job if it has used unchecked results.
"""
