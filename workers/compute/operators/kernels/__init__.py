"""The CPU kernels of workers/kernels as operators on MindSpore's tape. Only the built-in recipes use them."""
