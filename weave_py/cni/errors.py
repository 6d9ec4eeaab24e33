"""An error for the container runtime: a code of the CNI specification, one line of text, and details."""

INCOMPATIBLE = 1
UNSUPPORTED_FIELD = 2
INVALID_VARIABLE = 4
UNDECODABLE = 6
INVALID_CONFIGURATION = 7
TRY_AGAIN_LATER = 11
NOT_AVAILABLE = 50
# Codes from 100 on belong to the plugin; Weave Net uses this one for all errors.
FAILED = 100


class CniError(Exception):
    """The call failed; the runtime gets this error."""

    def __init__(self, text: str, code: int = FAILED, details: str = "") -> None:
        super().__init__(text)
        self.code = code
        self.details = details
