"""Device selection, thread pools and host-device transfer."""
