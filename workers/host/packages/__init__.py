"""Virtual environments built from a job's requirements file."""
