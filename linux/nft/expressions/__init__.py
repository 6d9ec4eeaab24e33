"""Encodes the matches and statements of rules as nf_tables expressions. Sans-IO.

Each function returns the bytes of one or more expressions. A rule is a sequence of them, and its evaluation ends at the
first that does not match. Most rules mix all kinds, so this package offers them in one namespace.
Source: linux/netfilter/nf_tables.h.
"""

from linux.nft.expressions.encoding import *  # noqa: F403
from linux.nft.expressions.headers import *  # noqa: F403
from linux.nft.expressions.metadata import *  # noqa: F403
from linux.nft.expressions.statements import *  # noqa: F403
