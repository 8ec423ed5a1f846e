"""Admission checks of submitted jobs, scale and layout requests, and team settings."""
