"""Endpoints for resumable data uploads."""

from typing import Annotated

from fastapi import APIRouter, Path, Query, Request
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel
from starlette.requests import ClientDisconnect

from api.rest.access import get_caller
from api.rest.audit_log import skip_audit_log
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.request_limits import BINARY_BODY, BINARY_ROUTES
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.uploads import MAX_CHUNK_BYTES
from workers.common.storage.limits import MAX_UPLOAD_BYTES

router = APIRouter()
Digest = Annotated[str, Path(pattern="^[0-9a-f]{64}$")]
ByteCount = Annotated[int, Query(ge=0)]


class UploadStatus(BaseModel):
    """The state of a data upload. The next chunk starts at byte `received`."""

    received: int
    is_complete: bool


async def guard_upload(request: Request) -> None:
    """Refuse the uploads of code and data by a user without a team, who could fill the storage but run no job."""
    if request.scope["path"].startswith(tuple(BINARY_ROUTES)):
        caller = await get_caller(request)
        if not (caller.teams or caller.is_operator):
            raise Problem(403, Reason.of("team_membership_required"))


@router.get("/v1/data/{digest}")
def get_upload(digest: Digest, back: Back) -> UploadStatus:
    """Get the number of bytes received of the data with this SHA-256."""
    back.cleanup.inputs.keep([digest], back.now())
    received, is_complete = back.uploads.read_status(digest)
    return UploadStatus(received=received, is_complete=is_complete)


@router.put("/v1/data/{digest}", openapi_extra={"requestBody": BINARY_BODY})
async def put_chunk(
    digest: Digest, size: ByteCount, request: Request, back: Back, offset: ByteCount = 0
) -> UploadStatus:
    """Upload up to 16 MiB of a file or tar archive of `size` bytes.

    A chunk is ignored unless `offset` equals the bytes received so far. The last chunk verifies the SHA-256.
    """
    if size > MAX_UPLOAD_BYTES:
        raise Problem(413, Reason.of("upload_too_large", size=size, most=MAX_UPLOAD_BYTES >> 30))
    chunk = bytearray()
    try:
        async for piece in request.stream():
            chunk += piece
            if len(chunk) > MAX_CHUNK_BYTES:
                raise Problem(413, Reason.of("upload_chunk_too_large", most=MAX_CHUNK_BYTES))
        if offset + len(chunk) > size:
            raise Problem(422, Reason.of("upload_chunk_beyond_end", offset=offset + len(chunk), size=size))
        await run_in_threadpool(back.uploads.append, digest, size, offset, bytes(chunk))
    except ClientDisconnect as error:
        raise Problem(400, Reason.of("upload_chunk_incomplete")) from error
    if offset + len(chunk) < size:
        skip_audit_log(request)  # the last chunk stands for the upload
    return await run_in_threadpool(get_upload, digest, back)
