"""The routes under /password, which rotate the mesh's password without interruption. Weave Net does not have them.

GET /password                list the peers that have the newest password
POST /password               set a new password (form: `password`, default random) and send it to all reachable peers
POST /password/give          send the newest password to peers that lack it (form: `peer`, by name)
POST /password/finish        accept only the newest password from now on (form: `force`)

Only root may make changes, since whoever sets the password can join the mesh.
"""

import asyncio
import json
import math
from collections.abc import Callable
from functools import partial
from weakref import WeakKeyDictionary

from linux.background import StepQueue
from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.password_rotation import PasswordRotation, RotationError
from mesh.router import Router
from weave_py.shared.config.passwords import generate_password
from weave_py.shared.http.messages import JSON, HttpError, HttpRoutes, Request, Response

# How long to wait for the peers' answers, and how often to check for them.
_ANSWER_TIMEOUT_S, _POLL_INTERVAL_S = 3.0, 0.05
# When the peers were last queried, by any listener.
_queried_at: WeakKeyDictionary[PasswordRotation, float] = WeakKeyDictionary()


def add_routes(
    routes: HttpRoutes, router: Router, rotation: PasswordRotation, changes: StepQueue, find_secret: Callable[[], str]
) -> None:
    """Add the routes to a listener that permits changes. `find_secret` names the Secret that changes the password."""

    async def report_progress(given: list[PeerName] | None = None, *, query: bool = True) -> Response:
        """Respond with the state of the rotation, after waiting a moment for the peers' answers."""
        if query:
            _queried_at[rotation] = asyncio.get_running_loop().time()
            rotation.query_peers()
        deadline = asyncio.get_running_loop().time() + _ANSWER_TIMEOUT_S
        while not rotation.all_responded() and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(_POLL_INTERVAL_S)
        lacking, changing = rotation.peers_without_newest(), len(router.passwords) > 1
        away = rotation.unreachable_members() if changing else {}
        document = {
            "Valid": len(router.passwords),
            "Peers": len(router.topology) - 1,
            "Lacking": [_describe_peer(name, router.topology.nickname(name)) for name in lacking],
            "Away": [_describe_peer(name, nickname) for name, nickname in away.items()],
            "Unfinished": [
                _describe_peer(name, router.topology.nickname(name)) for name in rotation.peers_with_retired_password()
            ],
            "CanFinish": changing and not lacking and not away,
        }
        if given is not None:
            document["Given"] = [format_peer_name(name) for name in given]
        return Response(json.dumps(document), kind=JSON)

    async def show(request: Request) -> Response:
        # A query discards the answers to the previous one, for which root may be waiting.
        age = asyncio.get_running_loop().time() - _queried_at.get(rotation, -math.inf)
        return await report_progress(query=request.client.source.is_root or age > _ANSWER_TIMEOUT_S + 1)

    async def rotate(request: Request) -> Response:
        if secret := find_secret():
            raise HttpError(409, f"new nodes get their password from the cluster: write it into the Secret {secret}")
        password = _read_password(request)
        # A new password is sent only to peers whose answers prove that they have a valid one.
        await report_progress()
        try:
            given = await changes.run(partial(rotation.rotate, password or generate_password()))
        except RotationError as error:
            raise HttpError(409, str(error)) from error
        except OSError as error:
            raise HttpError(500, f"the new password cannot be stored: {error.strerror}; nothing was changed") from error
        return await report_progress(given)

    async def give(request: Request) -> Response:
        try:
            peers = [parse_peer_name(name) for name in request.form().get("peer", [])]
        except InvalidPeerNameError as error:
            raise HttpError(400, str(error)) from error
        await report_progress()
        try:
            given = rotation.send_newest_password(peers)
        except RotationError as error:
            raise HttpError(409, str(error)) from error
        return await report_progress(given)

    async def finish(request: Request) -> Response:
        await report_progress()
        try:
            await changes.run(partial(rotation.finish, force=request.flag("force")))
        except RotationError as error:
            raise HttpError(409, str(error)) from error
        except OSError as error:
            text = f"this router still accepts the old passwords: {error.strerror}; run 'weave password finish' again"
            raise HttpError(500, text) from error
        return await report_progress()

    routes.add("GET", "/password", show)
    routes.add("POST", "/password", rotate, root_only=True)
    routes.add("POST", "/password/give", give, root_only=True)
    routes.add("POST", "/password/finish", finish, root_only=True)


def add_refusals(routes: HttpRoutes) -> None:
    """Add the same routes for a router that requires host keys."""

    async def refuse(request: Request) -> Response:
        raise HttpError(409, "a mesh with host keys does not rotate its password: expel a host with 'weave revoke'")

    routes.add("GET", "/password", refuse)
    for path in ("/password", "/password/give", "/password/finish"):
        routes.add("POST", path, refuse)


def _read_password(request: Request) -> bytes:
    """The requested password, byte for byte, or empty for a random one. Raises HttpError."""
    form = request.form(errors="surrogateescape")
    if "password" not in form and (request.body or form):
        raise HttpError(400, "the request has no form field 'password': give it, or send nothing for a random password")
    return form.get("password", [""])[0].encode(errors="surrogateescape")


def _describe_peer(name: PeerName, nickname: str) -> dict[str, str]:
    return {"Name": format_peer_name(name), "NickName": nickname}
