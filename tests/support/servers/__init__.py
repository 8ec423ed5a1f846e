"""Servers that tests start on the loopback interface, real or mocked."""
