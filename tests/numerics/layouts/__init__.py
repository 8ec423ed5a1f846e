"""Parallel layouts give the weights of one rank, within their planned memory."""
