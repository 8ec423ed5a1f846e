"""Tests of `api.rest`."""
