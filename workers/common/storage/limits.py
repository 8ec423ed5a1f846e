"""Storage limits that clients check too. Unlike the storage itself, this module runs on every platform."""

MAX_UPLOAD_BYTES = 64 << 30
