"""Users' programs and scripts on a real service."""
