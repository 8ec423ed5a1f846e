"""Endpoints for a team's webhooks and the operator's URL allowlist. The tracker process sends the deliveries."""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, TypeVar, get_args

from fastapi import APIRouter, Query
from pydantic import Field

from api.rest.access import Caller
from api.rest.auth import OPERATORS
from api.rest.backend import Back
from api.rest.response_types import derive_model
from api.rest.schemas import Items, RequestBody
from api.sdk import webhooks as responses
from service.errors import InvalidFields
from service.store.job_state.webhooks import Webhook
from service.webhooks.encryption import Endpoint, decrypt_endpoint, encrypt_endpoint
from service.webhooks.formats import STANDARD, choose_secret, detect_format
from service.webhooks.urls import is_allowed, normalize_prefix, parse_url
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error

T = TypeVar("T")
Text = TypeVar("Text", bound=str | None)
router = APIRouter()
EVENTS: tuple[responses.WebhookEvent, ...] = get_args(responses.WebhookEvent)
MAX_DELIVERIES = 1000
PUBLIC_FIELDS = ("id", "team", "events", "format", "language", "is_disabled", "created", "created_by")


class PrefixRequest(RequestBody):
    """An allowlist entry: a scheme, a host, an optional port and optional leading path segments."""

    prefix: str


class WebhookRequest(RequestBody):
    """A URL on the allowlist, and the outcomes of jobs and sweeps to report to it.

    `format` defaults to that of the URL's chat service, or else to `standard`. `language` is that of chat messages.
    `secret` is the signing secret of a Feishu or DingTalk bot.
    """

    url: str
    events: Annotated[list[responses.WebhookEvent], Field(min_length=1, max_length=16)] = list(EVENTS)
    format: responses.WebhookFormat | None = None
    language: responses.WebhookLanguage = "en"
    secret: str | None = None


class AllowedPrefixView(derive_model(responses.AllowedPrefix)):  # type: ignore[misc]
    """An allowlist entry in normalized form."""


class AllowedPrefixList(Items[AllowedPrefixView]):
    """The URL prefixes that webhooks may use."""


class WebhookView(derive_model(responses.Webhook)):  # type: ignore[misc]
    """A webhook. `url` is null if the encryption key was lost."""


class NewWebhookView(WebhookView):
    """A new webhook with its signing secret, which no other response contains. It is empty for a chat format."""

    secret: str


class WebhookList(Items[WebhookView]):
    """A team's webhooks, oldest first."""


class DeliveryView(derive_model(responses.Delivery)):  # type: ignore[misc]
    """The delivery of one event to one webhook. `outcome` describes the latest finished attempt."""


class DeliveryList(Items[DeliveryView]):
    """Webhook deliveries, newest first."""


@router.get("/v1/webhook-allowlist", dependencies=OPERATORS)
def list_webhook_prefixes(back: Back) -> AllowedPrefixList:
    """List the URL prefixes that webhooks may use."""
    return AllowedPrefixList(items=[AllowedPrefixView(**row) for row in back.webhooks.list_allowed()])


# Prefixes are sent in the body, because they may contain tokens and request URLs are logged.
@router.post("/v1/webhook-allowlist/allow", dependencies=OPERATORS)
def allow_webhook_prefix(body: PrefixRequest, back: Back) -> AllowedPrefixList:
    """Allow webhooks to use the URLs below a prefix."""
    back.webhooks.allow(_parse_field("prefix", body.prefix, normalize_prefix), back.now())
    return list_webhook_prefixes(back)


@router.post("/v1/webhook-allowlist/disallow", dependencies=OPERATORS)
def disallow_webhook_prefix(body: PrefixRequest, back: Back) -> AllowedPrefixList:
    """Remove an allowlist entry. Pending deliveries that no other entry allows fail without being sent."""
    back.webhooks.disallow(_parse_field("prefix", body.prefix, normalize_prefix))
    return list_webhook_prefixes(back)


@router.post("/v1/teams/{team}/webhooks", status_code=201)
def add_webhook(team: str, body: WebhookRequest, caller: Caller, back: Back) -> NewWebhookView:
    """Add a webhook that reports the end of the team's jobs and sweeps, and return its signing secret."""
    caller.require_admin(team)
    origin = _parse_field("url", body.url, parse_url).origin
    prefixes = _list_prefixes(back)
    if not is_allowed(body.url, prefixes):
        problem = Reason.of("webhook_url_not_allowed", origin=origin)
        raise InvalidFields(field_error("url", None, problem))
    format = body.format or detect_format(body.url)
    secret = _parse_field("secret", body.secret, partial(choose_secret, format))
    webhook_id = f"wh_{secrets.token_hex(6)}"
    endpoint = Endpoint(body.url, secret)
    ciphertext = encrypt_endpoint(back.home, webhook_id, endpoint)
    events = [event for event in EVENTS if event in body.events]
    webhook = Webhook(webhook_id, team, ciphertext, events, back.now(), caller.name, format, body.language)
    back.webhooks.add(webhook)
    return NewWebhookView(**_describe_webhook(webhook, endpoint, prefixes), secret=secret if format == STANDARD else "")


@router.get("/v1/teams/{team}/webhooks")
def list_webhooks(team: str, caller: Caller, back: Back) -> WebhookList:
    """List the team's webhooks. Requires the admin role, because URLs may contain tokens."""
    caller.require_admin(team)
    prefixes = _list_prefixes(back)
    rows = [
        _describe_webhook(webhook, decrypt_endpoint(back.home, webhook.id, webhook.ciphertext), prefixes)
        for webhook in back.webhooks.list_webhooks(team)
    ]
    return WebhookList(items=[WebhookView(**row) for row in rows])


@router.delete("/v1/teams/{team}/webhooks/{webhook}", status_code=204)
def remove_webhook(team: str, webhook: str, caller: Caller, back: Back) -> None:
    """Remove a webhook and its deliveries, including pending ones."""
    caller.require_admin(team)
    back.webhooks.remove(team, webhook)


@router.post("/v1/teams/{team}/webhooks/{webhook}/test", status_code=202)
def send_webhook_test(team: str, webhook: str, caller: Caller, back: Back) -> DeliveryView:
    """Queue a `webhook.test` event, which is attempted once."""
    caller.require_admin(team)
    return DeliveryView(**back.webhooks.enqueue_test(team, webhook, back.now()))


@router.get("/v1/teams/{team}/webhooks/deliveries")
def list_webhook_deliveries(
    team: str,
    caller: Caller,
    back: Back,
    webhook: str | None = None,
    limit: Annotated[int, Query(ge=1, le=MAX_DELIVERIES)] = 50,
) -> DeliveryList:
    """List the recent deliveries of the team, or of one of its webhooks."""
    caller.require_admin(team)
    return DeliveryList(items=[DeliveryView(**row) for row in back.webhooks.list_deliveries(team, webhook, limit)])


def _parse_field(field: str, text: Text, parse: Callable[[Text], T]) -> T:
    """Parse a URL or a secret, or respond with 422. The error omits the value, which may contain a token."""
    try:
        return parse(text)
    except ValueError as error:
        raise InvalidFields(field_error(field, None, Reason.from_error(error))) from error


def _list_prefixes(back: Back) -> list[str]:
    return [entry["prefix"] for entry in back.webhooks.list_allowed()]


def _describe_webhook(webhook: Webhook, endpoint: Endpoint | None, prefixes: list[str]) -> dict[str, Any]:
    fields = {name: getattr(webhook, name) for name in PUBLIC_FIELDS}
    is_on_allowlist = endpoint is not None and is_allowed(endpoint.url, prefixes)
    return fields | {"url": endpoint and endpoint.url, "is_allowed": is_on_allowlist}
