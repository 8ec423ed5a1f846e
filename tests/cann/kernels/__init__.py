"""CANN's operators in NumPy, each with the types, formats and limits that its reference gives for a 910B."""
