"""Tests of `service.install`."""
