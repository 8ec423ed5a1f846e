"""The levels of the rehearsal benchmark."""
