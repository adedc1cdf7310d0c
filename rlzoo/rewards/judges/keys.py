"""Decides which API key a judge's server may receive."""

from urllib3.exceptions import LocationParseError
from urllib3.util import parse_url

OPENAI_KEY = "OPENAI_API_KEY"
OPENAI_HOST = "api.openai.com"
DEFAULT_PORTS = {"http": 80, "https": 443}


def choose_key_variable(address: str, named: str | None, openai_base_url: str | None) -> str | None:
    """Returns the environment variable whose value is sent to a judge, or None for no key.

    Args:
        address: the judge's URL.
        named: the variable that the user has chosen for this judge, if any.
        openai_base_url: the value of OPENAI_BASE_URL, if it is set.
    """
    if named is not None:
        return named
    try:
        if is_openai(address) or (openai_base_url and is_within(address, openai_base_url)):
            return OPENAI_KEY
    except LocationParseError:
        return None
    return None


def is_openai(address: str) -> bool:
    """Returns whether a URL is OpenAI's API over HTTPS, or a region such as eu.api.openai.com."""
    scheme, host, port, *_ = url_parts(address)
    return (scheme, port) == ("https", "443") and f".{host}".endswith(f".{OPENAI_HOST}")


def is_within(address: str, base_url: str) -> bool:
    """Returns whether a URL has the server of `base_url`, and its path or one below it.

    The path matters, since a gateway may forward each path to a different service.
    """
    base = url_parts(base_url)
    return url_parts(address)[: len(base)] == base


def url_parts(address: str) -> list[str]:
    """Splits a URL into its scheme, host, port and path segments."""
    # `requests` sends with this parser, so both agree on the host of an unusual URL.
    url = parse_url(address.strip())
    scheme = url.scheme or ""
    port = url.port or DEFAULT_PORTS.get(scheme)
    return [scheme, url.host or "", str(port), *filter(None, (url.path or "").split("/"))]


def key_advice(variable: str | None, has_key: bool) -> str:
    """Explains which key a judge that rejects a request has received, and how to change it."""
    setting = "reward.parts.judge.api_key_variable"
    if variable is None:
        return (
            f"No API key was sent, because {OPENAI_KEY} only goes to OpenAI and OPENAI_BASE_URL. If"
            f" this judge needs a key, set {setting} to the environment variable that holds it."
        )
    if has_key:
        return f"The API key came from the environment variable {variable} ({setting})."
    if variable == OPENAI_KEY:
        return f"No API key was sent. Export {OPENAI_KEY}, or set {setting} to another variable."
    # The message does not repeat the setting's value, which may be the key itself.
    return f"No API key was sent, because {setting} names an environment variable that is not set."
