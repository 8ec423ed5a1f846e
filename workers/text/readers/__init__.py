"""Streaming readers of data files. Memory use depends on the largest record, not on the file size."""
