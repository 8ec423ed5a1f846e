"""At-least-once webhook delivery from the outbox, with exponential backoff and jitter.

Each webhook with due deliveries gets its own thread, so a slow endpoint delays only its own deliveries.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path

import structlog

from service.clock import utc_now
from service.errors import StoreUnavailable, Unsupported
from service.store.job_state.webhook_outbox import DeliveryAttempt, DeliveryOutbox, Outcome
from service.store.job_state.webhooks import WebhookStore
from service.webhooks.encryption import decrypt_endpoint
from service.webhooks.formats import build_request
from service.webhooks.responses import AttemptResult, classify_response
from service.webhooks.sender import TIMEOUT_SECONDS, send_request
from service.webhooks.urls import is_allowed
from workers.common.messages.reason import Reason

POLL_SECONDS = 1.0
FIRST_DELAY = timedelta(seconds=5)
MAX_DELAY = timedelta(hours=6)
BACKOFF_FACTOR = 3
MAX_JITTER = 0.2
"""The largest fraction that is added to a delay."""
MAX_ATTEMPTS = 12
"""The attempts of a delivery span about a day."""

log = structlog.get_logger()


def decide_outcome(attempt: DeliveryAttempt, result: AttemptResult, now: datetime, jitter: float) -> Outcome:
    """Decide whether and when a delivery is retried, given a random `jitter` from 0 to 1. A test is never retried."""
    if result.kind == "accepted":
        return Outcome("delivered", result.reason)
    if result.kind != "transient" or attempt.job is None or attempt.number >= MAX_ATTEMPTS:
        return Outcome("failed", result.reason, disables_webhook=result.kind == "gone")
    backoff = FIRST_DELAY * BACKOFF_FACTOR ** (attempt.number - 1)
    delay = min(max(backoff, result.retry_after or backoff), MAX_DELAY) * (1 + MAX_JITTER * jitter)
    return Outcome("pending", result.reason, now + delay, delays_webhook=result.retry_after is not None)


@dataclass(slots=True)
class Deliverer:
    """Sends due deliveries. `now` is the clock of the retry schedule, and `timeout` is in seconds per request."""

    outbox: DeliveryOutbox
    store: WebhookStore
    home: Path
    now: Callable[[], datetime]
    timeout: float = TIMEOUT_SECONDS
    draw_jitter: Callable[[], float] = random.random
    threads: dict[str, threading.Thread] = field(default_factory=dict)
    """Sender threads by webhook id."""

    def start(self) -> None:
        """Poll the outbox in a background thread until the process exits."""
        threading.Thread(target=self._poll_forever, name="webhooks", daemon=True).start()

    def poll(self) -> None:
        """Start a sender thread for each idle webhook with due deliveries."""
        now = self.now()
        self.threads = {webhook: thread for webhook, thread in self.threads.items() if thread.is_alive()}
        for webhook in self.outbox.list_due_webhooks(now):
            if webhook not in self.threads:
                self.threads[webhook] = threading.Thread(target=self._drain, args=(webhook,), daemon=True)
                self.threads[webhook].start()

    def _poll_forever(self) -> None:
        while True:
            with _logging_errors():
                self.poll()
            time.sleep(POLL_SECONDS)

    def _drain(self, webhook: str) -> None:
        with _logging_errors():
            while attempt := self.outbox.claim(webhook, self.now()):
                result = self._deliver(attempt)
                outcome = decide_outcome(attempt, result, self.now(), self.draw_jitter())
                self.outbox.record(attempt, outcome, self.now())
                log.info("webhook attempt", webhook=webhook, id=attempt.id, state=outcome.state, why=outcome.reason)

    def _deliver(self, attempt: DeliveryAttempt) -> AttemptResult:
        if attempt.is_disabled and attempt.job is not None:
            return AttemptResult("rejected", Reason.of("webhook_disabled", webhook=attempt.webhook))
        try:
            endpoint = decrypt_endpoint(self.home, attempt.webhook, attempt.ciphertext)
        except Unsupported as error:
            log.warning("cannot decrypt a webhook", webhook=attempt.webhook, why=str(error))
            endpoint = None
        if endpoint is None:  # retried, since an operator can restore the key
            return AttemptResult("transient", Reason.of("webhook_undecryptable"))
        if not is_allowed(endpoint.url, [entry["prefix"] for entry in self.store.list_allowed()]):
            return AttemptResult("rejected", Reason.of("webhook_not_allowed"))
        request = build_request(attempt, endpoint, utc_now())
        response = send_request(request, self.timeout)
        if isinstance(response, Reason):
            return AttemptResult("transient", response)
        return classify_response(response, attempt.format, request.url, endpoint.secret, utc_now())


@contextmanager
def _logging_errors() -> Iterator[None]:
    """Log an error instead of ending the thread. An unrecorded attempt is repeated when its claim expires."""
    try:
        yield
    except StoreUnavailable as error:
        log.warning("webhook delivery is waiting for the database", why=str(error))
    except Exception:
        log.exception("webhook delivery failed unexpectedly")
