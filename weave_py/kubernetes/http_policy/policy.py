"""The hooks by which HTTPPolicy joins weave-npc. Without --http-policy, no other file of this package is imported."""

import re
from collections.abc import Mapping

from weave_py.policy.extension import ALLOWS_REQUEST, CREATE_EXTENSION, Extension, NpcParts


@CREATE_EXTENSION.register
def create_extension(parts: NpcParts) -> Extension | None:
    if not parts.settings.http_policy:
        return None
    from weave_py.kubernetes.http_policy.extension import HttpPolicyExtension

    return HttpPolicyExtension(parts)


@ALLOWS_REQUEST.register
def allows_request(method: str, path: str, query: Mapping[str, str]) -> bool:
    pattern = r"/apis/weave\.works(/[a-z0-9]+((/namespaces/[-a-z0-9]+)?/httppolicies)?)?"
    return method == "GET" and bool(re.fullmatch(pattern, path))
