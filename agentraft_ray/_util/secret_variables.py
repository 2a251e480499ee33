"""The recognition of environment variables that hold secrets."""

import re

_SECRET_NAME = re.compile(
    r"(^|_)(API)?(KEY|TOKEN|SECRET|CREDENTIAL)S?(_|$)|PASSW"
    r"|^AGENTRAFT_(STORE|CONFIG|NOTIFY)$|^REDIS_URL$",
    re.IGNORECASE,
)
_SECRET_VALUE = re.compile(r"://[^/@\s]*:[^/@\s]+@")


def is_secret_variable(name: str, value: str) -> bool:
    """Return whether a variable is named like a secret, or holds a URL with a password.

    >>> is_secret_variable("HF_TOKEN", "x"), is_secret_variable("TOKENIZERS_PARALLELISM", "x")
    (True, False)
    """
    return bool(_SECRET_NAME.search(name) or _SECRET_VALUE.search(value))
