"""Errors of the kernel become one-line messages."""

import errno

import pytest

from linux.errors import HostError, as_host_error
from linux.nft.wire import NftError


@pytest.mark.parametrize(
    ("error", "reason"),
    [(OSError(errno.ENODEV, "other text"), "No such device"), (NftError("timed out"), "timed out")],
)
def test_reason_is_the_strerror_or_without_an_errno_the_message(error: Exception, reason: str) -> None:
    with pytest.raises(HostError, match=f"^unable to attach: {reason}$"), as_host_error("unable to attach", NftError):
        raise error
