"""Submission check that a job's secrets exist."""

from typing import Any

from api.rest.backend import Backend
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error
from workers.common.spec.secret_names import check_clashes
from workers.common.spec.validation import Draft


def check_secrets(draft: Draft, team: str, back: Backend) -> list[dict[str, Any]]:
    """Return a field error for each secret that the team does not have, or that the job could not use."""
    names = draft.fields.secrets
    if not names:
        return []
    errors = list(check_clashes(names, draft.fields.environment))
    known = {secret.name: secret for secret in back.secrets.describe(team)}
    for name in names:
        if name not in known:
            remedy = f"{did_you_mean(name, known)}create it with `muster secret set {name} --team {team}`"
            errors.append(field_error("secrets", name, f"team {team} has no such secret; {remedy}"))
        elif not known[name].is_usable:
            errors.append(field_error("secrets", name, str(Reason.of("secret_undecryptable", name=name))))
    return errors
