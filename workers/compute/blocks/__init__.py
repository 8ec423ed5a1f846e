"""`execution: blocks` and `eager`: the network runs block by block on the autograd tape."""
