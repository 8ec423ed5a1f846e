"""Allowlist matching as a pure function. No test here opens a connection."""

import pytest

from service.webhooks.urls import is_allowed, normalize_prefix, parse_url

PREFIXES = ["https://ci.example/hooks/ml"]


@pytest.mark.parametrize(
    "url",
    [
        "https://ci.example/hooks/ml",
        "https://ci.example/hooks/ml/",
        "HTTPS://CI.Example:443/hooks/ml/a?token=/../@b",
        "https://ci.example/hooks/%6Dl/训练",
        "https://ci.example/hooks/x/../ml/a",
        "https://ci.example/hooks/ml/a%2Fb",
    ],
)
def test_equivalent_urls_below_a_prefix_are_allowed(url):
    assert is_allowed(url, PREFIXES)
    assert not is_allowed(url, [])


@pytest.mark.parametrize(
    "url",
    [
        "http://ci.example/hooks/ml",
        "http://ci.example:443/hooks/ml",
        "https://ci.example:8443/hooks/ml",
        "https://ci.example.other.example/hooks/ml",
        "https://a.ci.example/hooks/ml",
        "https://ci.example/hooks/ml2",
        "https://ci.example/hooks",
        "https://ci.example/hooks/ml/../admin",
        "https://ci.example/hooks%2Fml",
        "https://ci.example/Hooks/ml",
        "https://ci.example//hooks/ml",
        "https://ci.example?/hooks/ml",
    ],
)
def test_other_origins_and_paths_are_not_allowed(url):
    assert not is_allowed(url, PREFIXES)


@pytest.mark.parametrize(
    "url",
    [
        "",
        "ci.example/hooks",
        "ftp://ci.example/",
        "https:///hooks",
        "https://*.example/",
        "https://ci.example:0/",
        "https://ci.example:99999/",
        "https://ci.example:x/",
        "https://[::1/",
        "https://ci.example@other.example/",
        "https://@ci.example/",
        "https://ci.example\\.other.example/",
        "https://ci.example/a\r\nb",
        "https://xn--/",
        "https://ci.example/a#b",
        "https://ci.example/a/%2e%2e/b",
        "https://ci.example/a/..%2Fb",
        " https://ci.example",
        "https://ci.example/a/%252e%252e/b",
        "https://ci.example/a/..;/b",
        "https://ci.example/\ud800",
        pytest.param("https://ci.example/" + "a" * 2000, id="long"),
    ],
    ids=ascii,
)
def test_invalid_and_ambiguous_urls_are_refused_without_being_quoted(url):
    with pytest.raises(ValueError, match=r"^(has|contains|must) ") as refusal:
        parse_url(url)
    assert ".example" not in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("HTTPS://CI.example:443/", "https://ci.example"),
        ("http://[::1]:8000/a/./%62/", "http://[::1]:8000/a/b"),
        ("https://例子.example/训%2a", "https://xn--fsqu00a.example/%E8%AE%AD%2A"),
    ],
)
def test_prefixes_have_one_canonical_form(text, expected):
    assert normalize_prefix(text) == normalize_prefix(expected) == expected
    assert is_allowed(text, [expected])


@pytest.mark.parametrize(
    "text", ["https://ci.example/a?key=1", "https://ci.example/*", "https://a.example/" + "训" * 300]
)
def test_a_prefix_that_would_not_match_as_written_is_refused(text):
    with pytest.raises(ValueError, match=r"^has "):
        normalize_prefix(text)
