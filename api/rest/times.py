"""Parsing of query parameters that give a time in ISO 8601 or as a duration before now."""

from datetime import UTC, datetime, timedelta

from service.errors import InvalidFields
from workers.common.jobfolder.aliases import parse_duration
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error


def parse_time(field: str, text: str, now: datetime, problem: Reason) -> datetime:
    """Return the time, which is UTC unless it has a zone. Responds with 422 and `problem` if it is invalid."""
    try:
        seconds = parse_duration(text)
        if isinstance(seconds, float):
            return now - timedelta(seconds=seconds)
        time = datetime.fromisoformat(text)
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError) as error:
        raise InvalidFields(field_error(field, text, problem)) from error
