"""Tests of `service.controller`."""
