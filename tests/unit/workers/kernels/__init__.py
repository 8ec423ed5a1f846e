"""Tests of `workers.kernels`."""
