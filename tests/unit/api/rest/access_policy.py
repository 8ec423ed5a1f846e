"""The expected authorization of every route. A route that is missing here fails test_access_matrix.py."""

ALLOWED = None
CALLERS = (
    "anonymous",
    "reader",
    "shared",
    "owner",
    "member",
    "admin",
    "outsider",
    "outside_admin",
    "operator",
    "staff",
)
"""`shared` is the shared user token, `operator` the shared operator token, and `staff` a personal operator."""


def policy(*, outside=ALLOWED, shared=ALLOWED, **statuses):
    """Return each caller's refusal status. `shared` applies in team default; elsewhere that token is an outsider."""
    base = dict.fromkeys(CALLERS, ALLOWED) | {"anonymous": 401, "reader": 403}
    return (
        base | {"outsider": outside, "outside_admin": outside, "shared": shared, "shared_outside": outside} | statuses
    )


POLICIES = {
    "public": policy(anonymous=ALLOWED, reader=ALLOWED),
    "signed in": policy(),
    "join token": dict.fromkeys((*CALLERS, "shared_outside"), 401),
    "metrics": policy(reader=ALLOWED, owner=403, member=403, admin=403, outsider=403, outside_admin=403),
    "operator": policy(outside=403, shared=403, owner=403, member=403, admin=403),
    "team member": policy(outside=404),
    "team admin": policy(outside=404, owner=403, member=403),
    "team manager": policy(outside=404, shared=403, owner=403, member=403),
    "job owner": policy(outside=404, member=403),
    "job operator": policy(outside=404, shared=403, owner=403, member=403, admin=403),
    "team submission": policy(outside=422),
    "secret owner": policy(outside=404, member=403),
    "personal": policy(shared=403, shared_outside=403),
    "owner's tokens": policy(outside=403, shared=403, member=403, admin=403),
    "owner's token": policy(outside=404, shared=403, shared_outside=403, member=404, admin=404),
    "any team manager": policy(shared=403, shared_outside=403, owner=403, member=403, outsider=403),
}

JOB_READS = (
    "advice answers checkpoints drills epochs events export export/formats generations layouts logs metrics newcomers "
    "profiles profiles/{number} ranks stream weights diff fingerprints replays replay/inputs logs/download "
    "sources relatives rollouts"
)
ROUTES = {
    "public": [
        "GET /healthz",
        "GET /readyz",
        "GET /static/{name}",
        "GET /login",
        "POST /login",
        "GET /login/oidc",
        "GET /login/oidc/callback",
    ],
    "signed in": [
        "GET /",
        "GET /jobs/{job}",
        "GET /cluster",
        "GET /compare",
        "GET /submit",
        "GET /finetune",
        "GET /pretrain",
        "POST /logout",
        "GET /v1/openapi.json",
        "GET /v1/schema/job",
        "GET /v1/sentences",
        "POST /v1/yaml",
        "POST /v1/links",
        "PUT /v1/bundles/{digest}",
        "GET /v1/data/{digest}",
        "PUT /v1/data/{digest}",
        "GET /v1/jobs",
        "GET /v1/nodes",
        "GET /v1/whoami",
        "GET /v1/teams",
        "GET /v1/scheduler",
        "GET /v1/queue",
        "GET /v1/usage",
        "GET /v1/storage",
        "GET /v1/disks",
        "GET /v1/autoscaling",
        "GET /v1/sweeps",
        "GET /sweeps",
        "GET /sweeps/{sweep}",
        "GET /v1/retention",
        "GET /queue",
        "GET /usage",
        "GET /account",
        "GET /teams",
        "GET /users",
        "GET /secrets",
        "GET /audit",
        "GET /v1/usage/history",
    ],
    "join token": ["POST /v1/join"],
    "metrics": ["GET /metrics"],
    "operator": [
        "POST /v1/nodes/{node}/drain",
        "POST /v1/nodes/{node}/cordon",
        "POST /v1/nodes/{node}/uncordon",
        "GET /v1/users",
        "POST /v1/users",
        "PATCH /v1/users/{user}",
        "GET /v1/oidc",
        "PUT /v1/oidc",
        "DELETE /v1/oidc",
        "PUT /v1/teams/{team}",
        "PATCH /v1/teams/{team}",
        "DELETE /v1/teams/{team}",
        "PATCH /v1/scheduler",
        "PATCH /v1/autoscaling",
        "GET /v1/webhook-allowlist",
        "POST /v1/webhook-allowlist/allow",
        "POST /v1/webhook-allowlist/disallow",
        "PUT /v1/retention",
        "DELETE /v1/retention",
        "GET /v1/join-tokens",
        "POST /v1/join-tokens",
        "DELETE /v1/join-tokens/{token}",
    ],
    "team member": [
        "GET /v1/jobs/{job}",
        *(f"GET /v1/jobs/{{job}}/{part}" for part in JOB_READS.split()),
        "POST /v1/jobs/{job}/replay",
        "GET /v1/sweeps/{sweep}",
        "POST /v1/jobs/{job}/clone",
        "POST /v1/jobs/{job}/branch",
        "GET /v1/teams/{team}",
        "GET /v1/teams/{team}/members",
        "GET /v1/teams/{team}/secrets",
        "GET /v1/teams/{team}/retention",
    ],
    "team admin": [
        "GET /v1/teams/{team}/webhooks",
        "POST /v1/teams/{team}/webhooks",
        "GET /v1/teams/{team}/webhooks/deliveries",
        "DELETE /v1/teams/{team}/webhooks/{webhook}",
        "POST /v1/teams/{team}/webhooks/{webhook}/test",
        "PUT /v1/teams/{team}/retention",
        "DELETE /v1/teams/{team}/retention",
    ],
    "team manager": ["PUT /v1/teams/{team}/members/{user}", "DELETE /v1/teams/{team}/members/{user}"],
    "job owner": [
        "POST /v1/sweeps/{sweep}/{action}",
        "DELETE /v1/sweeps/{sweep}",
        *(f"POST /v1/jobs/{{job}}/{verb}" for verb in ("pause", "resume", "checkpoint", "cancel", "profile")),
        "POST /v1/jobs/{job}/priority",
        "POST /v1/jobs/{job}/scale",
        "POST /v1/jobs/{job}/verify",
        "DELETE /v1/jobs/{job}",
        "PATCH /v1/jobs/{job}",
    ],
    "job operator": [f"POST /v1/jobs/{{job}}/{verb}" for verb in ("layout", "drill", "ranks/{rank}/leave")],
    "team submission": [
        "POST /v1/jobs",
        "POST /v1/sweeps",
        "POST /v1/finetune",
        "POST /v1/pretrain",
        "POST /v1/tokenize",
        "POST /v1/examples/{name}",
    ],
    "secret owner": ["PUT /v1/teams/{team}/secrets/{name}", "DELETE /v1/teams/{team}/secrets/{name}"],
    "personal": ["GET /v1/tokens"],
    "owner's tokens": ["POST /v1/tokens"],
    "owner's token": ["DELETE /v1/tokens/{token}"],
    "any team manager": ["GET /v1/audit"],
}
POLICY_OF = {route: name for name, routes in ROUTES.items() for route in routes}
