"""Mocks of object stores: proxies in front of moto that add each vendor's documented or reported behavior."""

import os
import re
import threading
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch
from urllib.parse import urlsplit

from tests.support.servers.s3_server import BUCKET, FaultProxy, Request, Response, build_error
from workers.common.storage.config import NODE_PROXIES_VARIABLE, PROXY_VARIABLES

HOST = "store.invalid"
"""A reserved name. Clients reach it through the mock, which is their HTTP proxy, and therefore never resolve it."""


class VirtualHostedStore(FaultProxy):
    """A store that needs the bucket in the host name, and has its own put-if-absent header."""

    path_style_code = ""
    exists_code = ""

    def __init__(self, server):
        super().__init__(server)
        self.is_versioned = False
        self._write_lock = threading.Lock()

    def __enter__(self):
        super().__enter__()
        self._stack.enter_context(self._route_requests())
        return self

    @contextmanager
    def _route_requests(self):
        with patch.dict(os.environ):
            for name in (*PROXY_VARIABLES, NODE_PROXIES_VARIABLE):
                os.environ.pop(name, None)
            os.environ["http_proxy"] = f"http://{self.host}:{self.port}"
            yield

    def config(self, prefix="test"):
        changes = {"endpoint": f"http://{HOST}", "virtual_hosted": True, "put_condition": self.condition}
        return replace(super().config(prefix), **changes)

    def forward(self, request):
        url = urlsplit(request.path)
        if url.hostname != f"{BUCKET}.{HOST}":
            return build_error(403, self.path_style_code)
        request.headers.replace_header("Host", f"{self.upstream.host}:{self.upstream.port}")
        path = f"/{BUCKET}{url.path}"
        request = replace(request, path=f"{path}?{url.query}" if url.query else path)
        if request.method not in ("PUT", "POST"):
            return super().forward(request)
        with self._write_lock:
            return self.refuse_write(request) or self._check_condition(request, path) or super().forward(request)

    def refuse_write(self, request):
        """Return the vendor's error for a PUT or POST, or None."""

    def _check_condition(self, request, path):
        if request.headers.get_all(self.condition) != ["true"] or self.is_versioned:
            return None
        if self.condition not in re.search(r"SignedHeaders=([^,]*)", request.headers["Authorization"])[1]:
            return build_error(403, "SignatureDoesNotMatch")
        found = super().forward(Request("HEAD", path, {"Authorization": request.headers["Authorization"]}))
        return build_error(409, self.exists_code) if found.status == 200 else None


class AliyunOss(VirtualHostedStore):
    """Versioning disables the header (aliyun/aliyun-oss-java-sdk #324).

    If-None-Match is rejected with 501 (tobi/walgit #67) or 400 (poco-ai/Agentero #362). Bulk deletes are rejected
    here, although the report of that (apache/arrow-rs-object-store #731) is disputed.
    """

    condition = "x-oss-forbid-overwrite"
    path_style_code = "SecondLevelDomainForbidden"
    exists_code = "FileAlreadyExists"
    rejection_status = 400

    def refuse_write(self, request):
        if "If-None-Match" in request.headers:
            return build_error(self.rejection_status, "NotImplemented")
        return build_error(400, "InvalidRequest") if request.path.endswith("?delete") else None


class HuaweiObs(VirtualHostedStore):
    """It ignores If-None-Match. The header is known from clients' code, not from Huawei's API reference."""

    condition = "x-amz-forbid-overwrite"
    path_style_code = "VirtualHostDomainRequired"
    exists_code = "ObjectAlreadyExists"

    def refuse_write(self, request):
        del request.headers["If-None-Match"]


class PatchedStore(FaultProxy):
    """A store whose responses pass through `rewrite(request, forward)`."""

    def __init__(self, server, rewrite):
        super().__init__(server)
        self._rewrite = rewrite

    def forward(self, request):
        return self._rewrite(request, super().forward)


def deny_missing_keys(request, forward):
    """Ceph RGW before ceph/ceph #68577, with an s3:prefix condition on s3:ListBucket."""
    response = forward(request)
    return build_error(403, "AccessDenied") if response.status == 404 else response


def fail_each_deletion(code):
    """A bulk delete reports each key's error in a response with status 200."""

    def rewrite(request, forward):
        if not request.path.endswith("?delete"):
            return forward(request)
        keys = re.findall("<Key>.*?</Key>", request.body.decode())
        errors = "".join(f"<Error>{key}<Code>{code}</Code><Message>No</Message></Error>" for key in keys)
        return Response(200, f"<DeleteResult>{errors}</DeleteResult>".encode())

    return rewrite


def expire_tokens(expired, status=400, code="ExpiredToken"):
    """Reject the session tokens in a set, by default as Amazon S3 does. The response to a HEAD has no body."""

    def rewrite(request, forward):
        return build_error(status, code) if request.headers["x-amz-security-token"] in expired else forward(request)

    return rewrite
