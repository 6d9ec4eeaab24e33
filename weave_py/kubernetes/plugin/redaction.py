"""Removes secrets from the Kubernetes objects in a bundle. Sans-IO."""

import re
from typing import Any

_REDACTED = "<redacted>"
_SECRET_NAME = re.compile(r"PASS|TOKEN|SECRET|KEY|CREDENTIAL|PROXY", re.IGNORECASE)
_SECRET_FLAG = re.compile(r"(?<![\w-])--?(?:password|token)(?![\w-])")
_SECRET_ASSIGNMENT = re.compile(r"\bWEAVE_PASSWORD\b")
_URL_CREDENTIALS = re.compile(r"(?<=://)[^\s/]+(?=@)")


def redact_secrets(value: Any) -> Any:
    """Copy Kubernetes objects without the passwords and tokens in variables, arguments, URLs and annotations.

    Secrets are found by their position. Replacing the text of a password would reveal one that is a common word.
    """
    if isinstance(value, str):
        return _redact_text(value)
    if isinstance(value, list):
        # A flag's value may be the next argument.
        return [
            _REDACTED if isinstance(previous, str) and _SECRET_FLAG.fullmatch(previous) else redact_secrets(item)
            for previous, item in zip([None, *value], value)
        ]
    if not isinstance(value, dict):
        return value
    # These annotations, of kubectl and other tools, repeat the whole object as one string.
    copy = {key: redact_secrets(item) for key, item in value.items() if not re.search(r"applied|original", key)}
    if "value" in copy and _SECRET_NAME.search(str(copy.get("name", ""))):
        copy["value"] = _REDACTED
    return copy


def _redact_text(text: str) -> str:
    """Cut a text at its first secret, whose end is unknown, since it may be quoted in any way."""
    text = _URL_CREDENTIALS.sub(_REDACTED, text)
    ends = [match.end() for pattern in (_SECRET_FLAG, _SECRET_ASSIGNMENT) if (match := pattern.search(text))]
    return f"{text[: min(ends)]} {_REDACTED}" if ends and text[min(ends) :] else text
