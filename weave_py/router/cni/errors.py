"""Errors for the container runtime. Source: CNI specification 1.1, "Error". Sans-IO."""

INCOMPATIBLE_VERSION = 1
UNSUPPORTED_FIELD = 2
INVALID_VARIABLE = 4
DECODING_FAILURE = 6
INVALID_CONFIGURATION = 7
TRY_AGAIN_LATER = 11
NOT_AVAILABLE = 50
# Codes from 100 on are plugin-specific. Weave Net uses this one for all errors.
FAILED = 100


class CniError(Exception):
    """A CNI call failed. The runtime gets the one-line message, the code and the details."""

    def __init__(self, text: str, code: int = FAILED, details: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.details = details


class InvalidFieldError(CniError):
    """A value of the network configuration is malformed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"error parsing network config: {reason}", INVALID_CONFIGURATION)
        self.reason = reason
