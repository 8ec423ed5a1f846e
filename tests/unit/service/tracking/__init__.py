"""Tests of `service.tracking`."""
