"""The interface through which the HTTP API and the CNI plugin allocate addresses."""

from collections.abc import Mapping
from typing import Protocol

from weave_py.ipam.interfaces import Address, Cidr, Lease
from weave_py.ipam.ranges import Subnet


class Addresses(Protocol):
    """Allocates addresses. `weave_py.ipam.service.Ipam` implements it and documents the errors."""

    @property
    def default_subnet(self) -> Subnet: ...
    def parse_cidr(self, text: str) -> Cidr: ...
    def parse_subnet(self, text: str) -> Subnet: ...
    async def allocate(
        self, ident: str, subnet: Subnet | None = None, *, is_container: bool = False, timeout: float | None = None
    ) -> Cidr: ...
    async def claim(
        self,
        ident: str,
        cidr: Cidr,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout: float | None = None,
    ) -> None: ...
    def owned(self) -> Mapping[str, Lease]: ...
    async def free(self, ident: str, address: Address) -> None: ...
    async def delete(self, ident: str) -> None: ...
