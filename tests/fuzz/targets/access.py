"""Fuzz targets for the file of access rules, and for the channel `access`."""

from tests.fuzz.target import Target
from weave_py.hosts.access.rules import AccessError, decode_file, parse_rules
from weave_py.hosts.access.survey import decode_message

_FILE = b"allow a,container:b@c -> *,fd00::/64,10.1.0.0/16,exit tcp:1,2-3 udp:* # c\r\ntest a -> b ping denied\n"
_MESSAGES = [
    b'["status"]',
    b'["addresses",["10.0.0.1"]]',
    b'["status",[1,2,"a",""]]',
    b'["drops",[["a","b","tcp:22",5]]]',
]

TARGETS = {
    "rules": Target(lambda content: parse_rules(decode_file(content)), (AccessError,), [_FILE]),
    "survey": Target(decode_message, (), _MESSAGES),
}
