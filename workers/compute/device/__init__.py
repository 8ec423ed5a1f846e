"""Device selection and host-device transfer."""
