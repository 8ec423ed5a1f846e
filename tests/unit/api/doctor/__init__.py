"""Tests of `api.doctor`."""
