"""Decides whether the kernel encrypts frames, and removes its IPsec state."""

import logging
from collections.abc import Callable
from ipaddress import IPv4Network, IPv6Network, ip_address

from fastdp import ipsec
from fastdp.ipsec import IpsecError, Security
from linux.errors import HostError
from linux.nft import readback
from linux.nft.wire import NftError
from weave_py.config.settings import Settings


def security(settings: Settings, log: logging.Logger) -> Security:
    """How the kernel encrypts frames, if at all. Without a password, an earlier router's IPsec state is removed."""
    if settings.passwords and settings.fastdp:
        everybody = settings.password_optional
        return Security(True, ipsec.problem(), (lambda _: True) if everybody else _within(settings.trusted_subnets))
    try:
        removed = ipsec.clean()
    except IpsecError as error:
        log.error("unable to remove an earlier router's IPsec state: %s", error)
    else:
        if removed:
            log.info("Removed %s", ", ".join(removed))
    return Security(False)


def encrypts() -> bool:
    """Whether the kernel encrypts frames for an earlier router. Raises HostError."""
    try:
        return ipsec.TABLE in readback.tables()
    except (NftError, OSError) as error:
        raise HostError(f"unable to list the packet rules: {error}") from error


def remove() -> list[str]:
    """Remove all IPsec state; returns its description. Raises HostError."""
    try:
        return ipsec.clean()
    except IpsecError as error:
        raise HostError(str(error)) from error


def _within(subnets: tuple[IPv4Network | IPv6Network, ...]) -> Callable[[str], bool]:
    return lambda address: any(ip_address(address) in subnet for subnet in subnets)
