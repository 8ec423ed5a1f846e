"""Tests of `workers.numerics`."""
