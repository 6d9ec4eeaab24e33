"""The networks' part of the report's `Plugin`. Import it only under TYPE_CHECKING: creating it slows the start."""

from typing import TypedDict


class DockerNetworksReport(TypedDict, total=False):
    NetworkRefusal: str
    NetworkLacksIPv6: bool
    NetworkOutsideRange: bool
    NetworksOfOtherDrivers: list[str]
