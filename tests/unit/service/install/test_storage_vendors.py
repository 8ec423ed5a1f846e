"""Verification, key rotation and error messages, against mocks of the vendors' object stores."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.errors import Unsupported
from service.install import doctor, storage_setup
from service.install.storage_setup import StorageOptions, configure_storage, verify_at_startup
from service.settings import Settings
from tests.support.eventually import eventually
from tests.support.messages import has_code, pattern
from tests.support.servers.s3_server import ACCESS_KEY, SECRET_KEY, Response, build_error, run_moto
from tests.support.servers.s3_vendors import (
    AliyunOss,
    HuaweiObs,
    PatchedStore,
    deny_missing_keys,
    expire_tokens,
    fail_each_deletion,
)
from workers.common.errors import StorageRefused, StorageUnavailable
from workers.common.storage import retrying
from workers.common.storage.backends import open_home_storage, open_storage
from workers.common.storage.config import (
    CONFIG_FILE,
    CONFIG_VARIABLE,
    Timeouts,
    WatchedConfig,
    load_config,
    save_config,
)
from workers.common.storage.probes import verify_storage

pytestmark = pytest.mark.slow
BRIEF = Timeouts(retry=0.01)
KEYS = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
RELEASED_FIELDS = {
    "url",
    "endpoint",
    "region",
    "access_key_id",
    "secret_access_key",
    "session_token",
    "instance_credentials",
    "virtual_hosted",
    "ca_certificate",
}
"""Release bac0e278 refuses a storage.json with any other field."""


@pytest.fixture(scope="module")
def server():
    with run_moto() as made:
        yield made


@pytest.fixture(autouse=True)
def brief_retries(monkeypatch):
    monkeypatch.setattr(storage_setup, "SERVICE_TIMEOUTS", BRIEF)


def configure(store, home, keys=KEYS, **changes):
    config = replace(store.config(home.name), **changes)
    configure_storage(home, StorageOptions(config.url, config.endpoint, virtual_hosted=config.virtual_hosted), keys)


def list_unknown_fields(home):
    return json.loads((home / CONFIG_FILE).read_text()).keys() - RELEASED_FIELDS


def list_objects(server, home):
    return open_storage(server.config(home.name).url, server.config(home.name)).list("")


@pytest.mark.parametrize(("vendor", "status"), [(AliyunOss, 400), (AliyunOss, 501), (HuaweiObs, None)])
def test_a_vendors_header_is_selected_and_locks_out_earlier_releases(server, tmp_path, vendor, status):
    with vendor(server) as store:
        store.rejection_status = status
        configure(store, tmp_path)
        assert load_config(tmp_path / CONFIG_FILE) == store.config(tmp_path.name)
        storage = open_home_storage(tmp_path)
        assert [storage.put("key", data) for data in (b"first", b"second")] == [True, False]
    assert (list_unknown_fields(tmp_path), list_objects(server, tmp_path)) == ({"put_condition"}, ["key"])


def test_earlier_releases_read_the_file_of_a_standard_store_also_after_a_move(server, tmp_path, capsys):
    with AliyunOss(server) as store:
        save_config(tmp_path / CONFIG_FILE, store.config(tmp_path.name))
    configure(server, tmp_path)
    assert (list_unknown_fields(tmp_path), capsys.readouterr().err) == (set(), "")


def test_versioning_is_refused_at_configuration_and_at_startup(server, tmp_path):
    refusal = pattern("s3_no_conditional_put", why=f".*{pattern('s3_overwrote')}")
    with AliyunOss(server) as store:
        store.is_versioned = True
        with pytest.raises(Unsupported, match=refusal):
            configure(store, tmp_path)
        assert not (tmp_path / CONFIG_FILE).exists()
        save_config(tmp_path / CONFIG_FILE, store.config(tmp_path.name))
        with pytest.raises(StorageRefused, match=refusal):
            verify_at_startup(tmp_path)
    assert list_objects(server, tmp_path) == []


@pytest.mark.parametrize("vendor", [AliyunOss, HuaweiObs])
def test_a_denied_path_style_request_suggests_virtual_hosted_addressing(server, tmp_path, vendor):
    with vendor(server) as store, pytest.raises(Unsupported, match=pattern("s3_path_style")):
        configure(store, tmp_path, virtual_hosted=False)


def reject_multipart(request, forward):
    return build_error(405, "MethodNotAllowed") if "?uploads" in request.path else forward(request)


def ignore_range(request, forward):
    del request.headers["Range"]
    return forward(request)


def shift_range(request, forward):
    response = forward(request)
    return replace(response, content=response.content[::-1]) if response.status == 206 else response


def reject_copy(request, forward):
    return build_error(501, "NotImplemented") if "x-amz-copy-source" in request.headers else forward(request)


def skip_copy(request, forward):
    return Response(200, b"<CopyObjectResult/>") if "x-amz-copy-source" in request.headers else forward(request)


@pytest.mark.parametrize(
    ("rewrite", "code"),
    [
        (deny_missing_keys, "s3_no_missing_key"),
        (reject_multipart, "s3_no_multipart"),
        (ignore_range, "s3_no_range_read"),
        (shift_range, "s3_no_range_read"),
        (reject_copy, "s3_no_copy"),
        (skip_copy, "s3_no_copy"),
    ],
)
def test_each_missing_feature_is_refused_with_its_remedy(server, tmp_path, rewrite, code):
    with PatchedStore(server, rewrite) as store, pytest.raises(StorageRefused, match=pattern(code)):
        verify_storage(open_storage(store.config(tmp_path.name).url, store.config(tmp_path.name), BRIEF), "root")
    assert list_objects(server, tmp_path) == []


@pytest.mark.parametrize(
    ("error", "kind", "code"),
    [("AccessDenied", StorageRefused, "s3_denied"), ("InternalError", StorageUnavailable, "s3_failed")],
)
def test_an_undeleted_key_is_a_refusal_only_if_it_was_denied(server, tmp_path, error, kind, code):
    with PatchedStore(server, fail_each_deletion(error)) as store:
        storage = open_storage(store.config(tmp_path.name).url, store.config(tmp_path.name), BRIEF)
        storage.put("folder/key", b"")
        for delete, key in ((storage.delete, "folder/key"), (storage.delete_tree, "folder")):
            with pytest.raises(kind, match=pattern(code, why=f".*{error}")):
                delete(key)


@pytest.mark.parametrize(
    ("status", "code"), [(400, "ExpiredToken"), (403, "SecurityTokenExpired"), (403, "InvalidAccessKeyId")]
)
def test_expired_keys_are_an_outage_for_every_request(server, tmp_path, status, code):
    with PatchedStore(server, expire_tokens({"old"}, status, code)) as store:
        config = replace(store.config(tmp_path.name), session_token="old")
        storage = open_storage(config.url, config, BRIEF)
        calls = [
            (storage.read,),
            (storage.size,),
            (storage.list,),
            (storage.delete,),
            (storage.remove_staging,),
            (storage.put, b""),
            (storage.replace, [b"x"]),
            (storage.copy, "target"),
            (storage.read_into, 0, memoryview(bytearray(1))),
        ]
        for call, *arguments in calls:
            with pytest.raises(StorageUnavailable, match=pattern("s3_expired")):
                call("key", *arguments)


@pytest.mark.parametrize(
    ("token", "error", "code"),
    [
        ("", (403, "InvalidAccessKeyId"), "s3_denied"),
        ("valid", (403, "AccessDenied"), "s3_denied"),
        ("valid", (400, "AuthorizationHeaderMalformed"), "s3_wrong_region"),
    ],
)
def test_other_failures_of_a_head_request_are_not_mistaken_for_expiry(server, token, error, code):
    with PatchedStore(server, lambda *_: build_error(*error)) as store:
        config = replace(store.config(), session_token=token)
        with pytest.raises(StorageRefused, match=pattern(code)):
            open_storage(config.url, config, BRIEF).size("key")


def test_doctor_reports_the_revoked_keys_of_a_joined_node(server, tmp_path, monkeypatch):
    monkeypatch.setattr(doctor, "find_tls_mismatch", lambda _: "the head uses TLS")
    with PatchedStore(server, lambda *_: build_error(403, "InvalidAccessKeyId")) as store:
        save_config(tmp_path / CONFIG_FILE, store.config())
        settings = Settings(home=tmp_path, joined="https://head")
        failed = {name: text for name, passed, text in doctor.examine(settings) if passed is False}
    assert failed["ray"] == "the head uses TLS"
    assert has_code(failed["storage"], "s3_denied")


def set_keys(home, token, keys=KEYS):
    environment = dict.fromkeys(KEYS) | keys | {"MUSTER_HOME": str(home), "AWS_SESSION_TOKEN": token}
    return CliRunner().invoke(app, ["storage", "set-keys"], env=environment)


def test_a_rank_waits_for_new_keys_and_the_service_uses_them_too(server, tmp_path, monkeypatch, capsys):
    expired = set()
    delays = []
    monkeypatch.setenv(CONFIG_VARIABLE, str(tmp_path / CONFIG_FILE))
    monkeypatch.setattr(retrying, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(retrying.DELAYS, "handler", lambda why, _: delays.append(why))
    with PatchedStore(server, expire_tokens(expired)) as store, ThreadPoolExecutor(1) as pool:
        configure(store, tmp_path, KEYS | {"AWS_SESSION_TOKEN": "old"})
        assert has_code(capsys.readouterr().err, "s3_temporary_keys")
        service = open_home_storage(tmp_path)
        rank = retrying.open_job_storage(store.config(tmp_path.name).url, 30)
        assert (service.put("key", b"12"), rank.size("key")) == (True, 2)
        expired.update(("old", "also-old"))
        verify_at_startup(tmp_path)
        waiting = pool.submit(rank.size, "key")
        eventually(lambda: delays and has_code(delays[0], "s3_expired"))
        assert (set_keys(tmp_path, "also-old").exit_code, set_keys(tmp_path, "", {}).exit_code) == (3, 3)
        assert load_config(tmp_path / CONFIG_FILE).session_token == "old"
        result = set_keys(tmp_path, "new")
        assert (result.exit_code, has_code(result.stderr, "s3_temporary_keys")) == (0, True)
        assert (waiting.result(), delays[-1], service.put("other", b"")) == (2, "", True)
        service.remove_staging("")


def test_an_installation_with_a_folder_has_no_keys_to_set(tmp_path):
    assert (set_keys(tmp_path, "").exit_code, (tmp_path / CONFIG_FILE).exists()) == (3, False)


def test_only_readable_keys_of_the_same_store_are_adopted(server, tmp_path, caplog):
    config = server.config()
    path = tmp_path / CONFIG_FILE
    watched = WatchedConfig(config, path)
    renewed = replace(config, secret_access_key="new")
    for other in (replace(renewed, url="s3://other"), replace(renewed, endpoint="http://127.0.0.1:9")):
        save_config(path, other)
        assert watched.read() == config
    path.write_text("{")
    assert (watched.read(), has_code(caplog.text, "s3_config_unreadable")) == (config, True)
    save_config(path, replace(renewed, virtual_hosted=True))
    assert watched.read() == renewed
    path.unlink()
    assert watched.read() == renewed
