"""Translation of pip's configuration for uv, which reads neither pip.conf nor PIP_* variables.

`python -P pip_config.py ARGUMENT...` runs `uv pip sync` with this configuration. `make setup` and the Dockerfile do so
before anything else is installed, so this module imports only the standard library.

The supported options are `index-url`, `extra-index-url`, `no-index`, `find-links`, `constraint`, `no-binary`,
`only-binary`, `pre`, `trusted-host`, `cert`, `client-cert`, `proxy`, `timeout` and `retries`.
"""

import configparser
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import unquote, urlsplit

ALIASES = {"default-timeout": "timeout", "pypi-url": "index-url"}
UV_VARIABLES = {
    "cert": ("SSL_CERT_FILE",),
    "client-cert": ("SSL_CLIENT_CERT",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"),
    "retries": ("UV_HTTP_RETRIES",),
}


def read_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the options that `pip install` would use. Raises ValueError for a malformed configuration file."""
    sections: dict[str, dict[str, str]] = {"global": {}, "install": {}}
    for path in _config_files(environ):
        parser = configparser.RawConfigParser()
        try:
            parser.read(path, encoding="utf-8-sig")
        except (configparser.Error, UnicodeError) as error:  # its text quotes the line, which may hold a password
            raise ValueError(f"{path} is not a valid pip configuration file ({type(error).__name__})") from None
        for section in filter(parser.has_section, sections):
            sections[section] |= {_normalize(name): value for name, value in parser.items(section)}
    variables = {_normalize(name[4:]): value for name, value in environ.items() if name.startswith("PIP_")}
    return {name: value for layer in (*sections.values(), variables) for name, value in layer.items() if value}


def _normalize(name: str) -> str:
    name = name.lower().replace("_", "-").removeprefix("--")
    return ALIASES.get(name, name)


def _config_files(environ: Mapping[str, str]) -> Iterator[Path]:
    """Yield pip's configuration files, lowest precedence first."""
    explicit = environ.get("PIP_CONFIG_FILE", "")
    if explicit == os.devnull:
        return
    yield from (Path(folder, "pip/pip.conf") for folder in (environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":"))
    yield Path("/etc/pip.conf")
    if not os.path.exists(explicit):
        home = Path(environ.get("HOME") or os.path.expanduser("~"))
        yield home / ".pip/pip.conf"
        yield Path(environ.get("XDG_CONFIG_HOME") or home / ".config", "pip/pip.conf")
    yield Path(sys.prefix, "pip.conf")
    if explicit:
        yield Path(explicit)


def _is_enabled(settings: Mapping[str, str], name: str) -> bool:
    return settings.get(name, "").lower() in ("1", "true", "yes", "on", "y", "t")


def option_lines(settings: Mapping[str, str], folder: Path) -> list[str]:
    """Return the package sources in requirements-file syntax, which keeps credentials off the command line."""
    lines = [f"--find-links {url}" for url in _locations(settings.get("find-links", ""), folder)]
    for name in ("no-binary", "only-binary"):
        lines += [f"--{name} {package}" for package in settings.get(name, "").replace(",", " ").split()]
    if _is_enabled(settings, "no-index"):
        return [*lines, "--no-index"]
    if "index-url" in settings:
        lines.append(f"--index-url {settings['index-url']}")
    return lines + [f"--extra-index-url {url}" for url in _locations(settings.get("extra-index-url", ""), folder)]


def _locations(value: str, folder: Path) -> Iterator[str]:
    """Yield locations as URLs. pip skips a local folder that does not exist, whereas uv would fail."""
    for location in value.split():
        if "://" in location and not location.startswith("file:"):
            yield location
            continue
        local = unquote(urlsplit(location).path) if location.startswith("file:") else os.path.expanduser(location)
        if (folder / local).exists():
            yield (folder / local).resolve().as_uri()


def uv_environment(settings: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` with pip's network options. UV_* variables that are already set take precedence."""
    # Like pip, consider every index: by default uv stops at the first one that has any version of a package.
    found = {"UV_INDEX_STRATEGY": "unsafe-best-match"}
    for option in UV_VARIABLES.keys() & settings.keys():
        found |= dict.fromkeys(UV_VARIABLES[option], os.path.expanduser(settings[option]))
    if "trusted-host" in settings:
        found["UV_INSECURE_HOST"] = " ".join(settings["trusted-host"].split())
    if "timeout" in settings:
        found["UV_HTTP_TIMEOUT"] = str(max(1, round(float(settings["timeout"]))))
    if _is_enabled(settings, "pre"):
        found["UV_PRERELEASE"] = "allow"
    return {**environ, **found} | {name: value for name, value in environ.items() if name.startswith("UV_")}


def main() -> int:
    """Run `uv pip sync` with this process's arguments and pip's package sources."""
    try:
        settings = read_settings(os.environ)
        environ = uv_environment(settings, os.environ)
    except ValueError as error:
        sys.exit(str(error))
    options = "\n".join(option_lines(settings, Path.cwd()))
    command = [sys.executable, "-m", "uv", "pip", "sync", "--system-certs", *sys.argv[1:], *(["-"] if options else [])]
    return subprocess.run(command, input=options, text=True, env=environ, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
