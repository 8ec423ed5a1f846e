"""Message codes and their English and Chinese templates."""
