"""Token files that datatrove, llm.c and litdata have written."""
