"""Tests of `workers.common.storage`."""
