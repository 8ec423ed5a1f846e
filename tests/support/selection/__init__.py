"""The selection and order of tests: samples, recorded durations and failures, and what CI must always run."""
