"""A SQLAlchemy column type that stores timestamps in UTC."""

from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa


class Utc(sa.types.TypeDecorator[datetime]):
    """A time in UTC; a datetime without a time zone is refused."""

    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Any) -> datetime | None:
        """Refuse a value without a time zone; store others in UTC."""
        if value is not None and value.tzinfo is None:
            raise ValueError("cannot store a naive datetime")
        return None if value is None else value.astimezone(UTC)

    def process_result_value(self, value: datetime | None, dialect: Any) -> datetime | None:
        """Return the value in UTC: SQLite returns it without a time zone, PostgreSQL perhaps in another one."""
        if value is None:
            return None
        return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)
