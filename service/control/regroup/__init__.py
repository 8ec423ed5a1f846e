"""Elastic reconfiguration: planning and entering the next generation."""
