"""SQL persistence, the source of truth. No other package imports SQLAlchemy."""
