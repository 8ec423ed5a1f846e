"""Tests of `api.sdk`."""
