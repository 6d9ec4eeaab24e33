"""`weave password`: rotates the password of a running mesh, and shows which peers have the new one."""

import json
import sys
from collections.abc import Sequence
from typing import Any

from weave_py.shared.config.passwords import PasswordError, read_password_file
from weave_py.shared.console.client import CliError, SynopsisError, build_path, call_router, find_password_address
from weave_py.shared.store.passwords import read_used_password


def run_subcommand(
    *operands: str, file: str = "", finish: bool = False, force: bool = False, as_json: bool = False
) -> int:
    """Run `weave password`. Returns 1 while a rotation has not reached every peer."""
    match operands:
        case ["show"]:
            return _show_password()
        case [] | ["status"]:
            response = call_router("GET", "/password")
        case ["rotate"]:
            response = _rotate_password(file, finish)
        case ["give", *peers] if peers:
            response = _post_change("/password/give", [("peer", name) for name in _resolve_lacking_peers(peers)])
        case ["finish"]:
            response = _post_change("/password/finish", [("force", "true")] if force else [])
        case _:
            raise SynopsisError(f"invalid subcommand or arguments: {' '.join(operands)}")
    status = json.loads(response)
    print(response if as_json else _format_status(status))
    return 1 if status["Lacking"] or status["Away"] or status["Unfinished"] else 0


def _post_change(path: str, form: Sequence[tuple[str, str]] = ()) -> str:
    return call_router("POST", path, form, address=find_password_address(), checks_listener=True)


def _rotate_password(path: str, finish: bool) -> str:
    form: list[tuple[str, str]] = []
    if path:
        try:
            password = read_password_file(path).values[0]
        except PasswordError as error:
            raise CliError(str(error)) from error
        form = [("password", password.decode("utf-8", "surrogateescape"))]
    response = _post_change("/password", form)
    return _post_change("/password/finish") if finish and json.loads(response)["CanFinish"] else response


def _show_password() -> int:
    # The listener chooses the file, and so the password that the caller gives to other routers.
    path = call_router("GET", build_path("report", format="{{.State.Path}}"), checks_listener=True)
    try:
        password = read_used_password(path)
    except PasswordError as error:
        raise CliError(str(error)) from error
    if password is None:
        raise CliError("this router uses the password that it was started with")
    sys.stdout.buffer.write(password + b"\n")
    return 0


def _resolve_lacking_peers(peer_ids: Sequence[str]) -> list[str]:
    """The names of peers that lack the newest password, given by name or nickname. Raises CliError."""
    status = json.loads(call_router("GET", "/password"))
    names = []
    for peer_id in peer_ids:
        matches = [peer["Name"] for peer in status["Lacking"] if peer_id in (peer["Name"], peer["NickName"])]
        if not matches and any(peer_id in (peer["Name"], peer["NickName"]) for peer in status["Away"]):
            raise CliError(f"{peer_id} is unreachable: start its router, then run this command again")
        if not matches:
            raise CliError(f"no peer that lacks the new password is called {peer_id}: 'weave password' lists them")
        names += matches
    return names


def _format_status(status: dict[str, Any]) -> str:
    valid, peers, lacking = status["Valid"], status["Peers"], status["Lacking"]
    if not valid:
        return "This mesh has no password."
    lines = [f"{peers - len(lacking)} of {peers} peers have the newest password. Accepted passwords: {valid}."]
    lines += [f"  {peer['Name']}({peer['NickName']}) lacks it" for peer in lacking]
    lines += [f"  {peer['Name']}({peer['NickName']}) is unreachable and may lack it" for peer in status["Away"]]
    lines += [f"  {peer['Name']}({peer['NickName']}) still accepts an old password" for peer in status["Unfinished"]]
    if lacking:
        lines.append("Send it to a weave_py router: weave password give PEER.")
        lines.append("Restart a Weave Net router with it: weave password show.")
        lines.append("Also restart a router that has no password: passwords are never sent unencrypted.")
    elif status["Away"]:
        lines.append("Start the unreachable routers, or remove their hosts: weave rmpeer PEER.")
    elif status["Unfinished"]:
        lines.append("Check that their disks have space, then repeat: weave password finish.")
    elif status["CanFinish"]:
        lines.append("The old ones can end now: weave password finish.")
    return "\n".join(lines)
