"""`execution: graph`: the network, or each pipeline stage, compiled as one graph."""
