"""Tests of `service.planning`."""
