"""The cluster interface and its Ray implementation. No other package imports Ray."""
