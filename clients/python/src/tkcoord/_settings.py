"""The settings and the credentials of a client."""

import os
import re
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypedDict
from urllib.parse import urlsplit

from tkcoord._errors import ConfigError

_DEV_URLS = "http://127.0.0.1:7705,http://127.0.0.1:7715,http://127.0.0.1:7725"
_DEFAULT_TIMEOUT = 5.0
# All attempts of a call must arrive while the cluster remembers its idempotency key.
MAX_TIMEOUT = 30.0
_CREDENTIALS = ("token", "token_file", "tls_cert", "tls_key")


class ClientOptions(TypedDict, total=False):
    """The settings of a client.

    Each defaults to the environment variable with its name, such as TKCOORD_TLS_CA for tls_ca. A
    client that is given a token or a certificate takes neither from the environment. Files are
    read again when they change.
    """

    urls: str | Sequence[str] | None
    """The HTTP API of each node of one cluster. The default is the nodes of `tkcoord dev`."""
    timeout: float | None
    """The seconds for a call with all of its attempts, up to 30. The default is 5.

    The environment variable needs a unit, as in 2s or 500ms.
    """
    token: str | None
    """A bearer token."""
    token_file: str | Path | None
    """A file with a bearer token."""
    tls_ca: str | Path | None
    """A PEM file with the cluster's CA. The default is the CAs of the system."""
    tls_cert: str | Path | None
    """A PEM file with a client certificate."""
    tls_key: str | Path | None
    """A PEM file with the key of that certificate."""


@dataclass(frozen=True)
class Settings:
    """Validated ClientOptions."""

    urls: tuple[str, ...]
    timeout: float = _DEFAULT_TIMEOUT
    token: str | None = field(default=None, repr=False)
    token_file: str | None = None
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None


def resolve_settings(options: ClientOptions) -> Settings:
    """Completes options from the environment, and validates them."""
    if unknown := options.keys() - ClientOptions.__optional_keys__:
        raise TypeError(f"a client has no setting {min(unknown)}")
    has_credential = any(options.get(name) for name in _CREDENTIALS)

    def get(name: str) -> str | None:
        value = options.get(name)
        if value is None and not (has_credential and name in _CREDENTIALS):
            return os.environ.get(f"TKCOORD_{name.upper()}") or None
        return None if value is None else str(value)

    urls = options.get("urls")
    if urls is None or isinstance(urls, str):
        urls = (get("urls") or _DEV_URLS).split(",")
    settings = Settings(
        urls=tuple(_parse_url(url) for url in urls),
        timeout=_resolve_timeout(options.get("timeout")),
        **{name: get(name) for name in ("tls_ca", *_CREDENTIALS)},
    )
    if not settings.urls:
        raise ConfigError("urls is empty")
    if settings.token and settings.token_file:
        raise ConfigError("set either a token or a token file, not both")
    if bool(settings.tls_cert) != bool(settings.tls_key):
        raise ConfigError("set both tls_cert (TKCOORD_TLS_CERT) and tls_key, or neither")
    if (settings.tls_ca or settings.tls_cert) and not all(
        url.startswith("https:") for url in settings.urls
    ):
        raise ConfigError(f"with TLS files, all URLs must use https: {', '.join(settings.urls)}")
    return settings


def _parse_url(text: str) -> str:
    try:
        url = urlsplit(text.strip())
        is_plain = not (url.username or url.query or url.fragment)
        if url.scheme in ("http", "https") and url.hostname and url.port != 0 and is_plain:
            return url.geturl().rstrip("/")
    except ValueError:
        pass
    raise ConfigError(f"got the URL {text!r}, want one such as https://HOST:7705")


def _resolve_timeout(seconds: float | None) -> float:
    if seconds is None:
        return _parse_timeout_variable(os.environ.get("TKCOORD_TIMEOUT") or f"{_DEFAULT_TIMEOUT}s")
    if not isinstance(seconds, int | float) or not 0 < seconds <= MAX_TIMEOUT:
        raise ConfigError(
            f"got the timeout {seconds!r}, want seconds above 0 and up to {MAX_TIMEOUT:g}"
        )
    return seconds


def _parse_timeout_variable(text: str) -> float:
    """Returns seconds. The text needs a unit, because the tkcoord command reads it too."""
    if match := re.fullmatch(r"(\d*\.?\d+)(m?s)", text):
        seconds = float(match[1]) / (1000 if match[2] == "ms" else 1)
        if 0 < seconds <= MAX_TIMEOUT:
            return seconds
    raise ConfigError(
        f"TKCOORD_TIMEOUT: got {text}, want a duration such as 2s or 500ms, up to {MAX_TIMEOUT:g}s"
    )


class Credentials:
    """The token and the TLS context of a client, which follow their files."""

    def __init__(self, settings: Settings) -> None:
        self.headers: dict[str, str] = {}
        self.tls: ssl.SSLContext | None = None
        self._settings = settings
        files = [settings.token_file, settings.tls_ca, settings.tls_cert, settings.tls_key]
        self._paths = [path for path in files if path]
        self._version: object = None

    def refresh(self) -> None:
        """Reads the files if they have changed.

        While a renewal has replaced only some of them, the previous credentials stay in use.
        """
        try:
            version = [(s.st_ino, s.st_ctime_ns, s.st_size) for s in map(os.stat, self._paths)]
            if version != self._version:
                self.headers, self.tls = self._read_token(), self._read_tls()
                self._version = version
        except (OSError, ValueError) as error:
            if self._version is None:
                files = ", ".join(self._paths) or "the settings"
                raise ConfigError(f"cannot use the credentials in {files}: {error}") from error

    def _read_token(self) -> dict[str, str]:
        path = self._settings.token_file
        token = Path(path).read_text() if path else self._settings.token
        if token is None:
            return {}
        if not re.fullmatch(r"[ -~]+", token.strip()):
            raise ValueError("the token must be one line of ASCII text")
        return {"Authorization": f"Bearer {token.strip()}"}

    def _read_tls(self) -> ssl.SSLContext | None:
        if not any(url.startswith("https:") for url in self._settings.urls):
            return None
        context = ssl.create_default_context(cafile=self._settings.tls_ca)
        if self._settings.tls_cert:
            context.load_cert_chain(self._settings.tls_cert, self._settings.tls_key)
        return context
