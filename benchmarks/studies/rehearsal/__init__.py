"""The levels of the rehearsal of a large job."""
