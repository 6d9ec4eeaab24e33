"""Direct routing (`--direct-routing`): containers' IP packets cross the underlay without a VXLAN header.

Begin with `fastdp.direct.links`. A router without the flag does not import this package.
"""
