"""`weave password`: changes the password of a running mesh, and shows which peers have the new one."""

import json
import sys
from typing import Any

from weave_py.cli.arguments import refuse_options, take_flag, take_value
from weave_py.cli.client import CliError, UsageError, api_path, call
from weave_py.config.passwords import PasswordError, read_file
from weave_py.store.passwords import newest


def password(arguments: list[str]) -> int:
    """Run a sub-command. Exits with 1 while a change has not reached every peer."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    verb = words.pop(0) if words else "status"
    if verb == "show" and not words:
        return _show()
    if verb == "status" and not words:
        answer = call("GET", "/password")
    elif verb == "rotate":
        answer = _rotate(words)
    elif verb == "give" and words:
        refuse_options(words)
        answer = call("POST", "/password/give", [("peer", name) for name in _lacking(words)])
    elif verb == "finish":
        force = take_flag(words, "--force")
        refuse_options(words)
        answer = call("POST", "/password/finish", [("force", "true")] if force else [])
    else:
        raise UsageError("")
    status = _parse_status(answer)
    print(answer if as_json else _text(status))
    return 1 if status["Lacking"] or status["Away"] or status["Unfinished"] else 0


def _parse_status(answer: str) -> dict[str, Any]:
    """The router's answer, with the lists that earlier releases omit."""
    return {"Away": [], "Unfinished": [], **json.loads(answer)}


def _rotate(words: list[str]) -> str:
    path, finish = take_value(words, "--file"), take_flag(words, "--finish")
    refuse_options(words)
    if words:
        raise UsageError("")
    form: list[tuple[str, str]] = []
    if path:
        try:
            chosen = read_file(path).values[0]
        except PasswordError as error:
            raise CliError(str(error)) from error
        form = [("password", chosen.decode("utf-8", "surrogateescape"))]
    answer = call("POST", "/password", form)
    return call("POST", "/password/finish") if finish and json.loads(answer)["CanFinish"] else answer


def _show() -> int:
    path = call("GET", api_path("report", format="{{.State.Path}}"))
    try:
        found = newest(path)
    except PasswordError as error:
        raise CliError(str(error)) from error
    if found is None:
        raise CliError("this router uses the password that it was started with")
    sys.stdout.buffer.write(found + b"\n")
    return 0


def _lacking(wanted: list[str]) -> list[str]:
    """The names of peers, given by name or nickname. Raises CliError."""
    status = _parse_status(call("GET", "/password"))
    found = []
    for word in wanted:
        names = [row["Name"] for row in status["Lacking"] if word in (row["Name"], row["NickName"])]
        if not names and any(word in (row["Name"], row["NickName"]) for row in status["Away"]):
            raise CliError(f"{word} is unreachable: start its router, then run this command again")
        if not names:
            raise CliError(f"no peer that lacks the new password is called {word}: 'weave password' lists them")
        found += names
    return found


def _text(status: dict[str, Any]) -> str:
    valid, peers, lacking = status["Valid"], status["Peers"], status["Lacking"]
    if not valid:
        return "This mesh has no password."
    lines = [f"{peers - len(lacking)} of {peers} peers have the newest password. Accepted passwords: {valid}."]
    lines += [f"  {row['Name']}({row['NickName']}) lacks it" for row in lacking]
    lines += [f"  {row['Name']}({row['NickName']}) is unreachable and may lack it" for row in status["Away"]]
    lines += [f"  {row['Name']}({row['NickName']}) still accepts an old password" for row in status["Unfinished"]]
    if lacking:
        lines.append("Send it to a router of this project: weave password give PEER.")
        lines.append("Restart a Weave Net router with it: weave password show.")
        lines.append("Also restart a router that has no password: passwords are never sent unencrypted.")
    elif status["Away"]:
        lines.append("Start the unreachable routers, or remove their hosts: weave rmpeer PEER.")
    elif status["Unfinished"]:
        lines.append("Check that their disks have space, then repeat: weave password finish.")
    elif status["CanFinish"]:
        lines.append("The old ones can end now: weave password finish.")
    return "\n".join(lines)
