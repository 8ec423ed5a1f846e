"""Tests of the selection and order of tests."""
