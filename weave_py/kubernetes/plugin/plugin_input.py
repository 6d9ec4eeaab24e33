"""The input of the plugin's steps and summaries: Kubernetes objects, and the output of commands in pods. Sans-IO.

As text, it is any number of JSON documents from `kubectl get`.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass

from weave_py.kubernetes.plugin.objects import Object, PluginError

# The states of a node in which its router runs.
RUNNING_STATES = ("Ready", "NotReady")
# The state of a node whose router has no doctor.
WEAVE_NET = "WeaveNet"
EXIT_UNKNOWN_STEP = 2
# The exit codes by which a step of `cluster` asks the plugin to delete the Secret and the gateways first, and to apply
# the objects and then repeat the step.
EXIT_START_OVER, EXIT_REPEAT = 3, 4


def find_document(text: str) -> Object | None:
    """Return the JSON object in a command's output, among any messages; None if there is none."""
    start = re.search(r"^\{", text, re.MULTILINE)
    try:
        return json.JSONDecoder().raw_decode(text, start.start())[0] if start else None
    except (ValueError, RecursionError):
        return None


@dataclass(frozen=True)
class Section:
    """The output of a command for a node or pod."""

    kind: str
    name: str
    detail: str  # a node's state, or the name of a pod's probes
    output: str

    @property
    def document(self) -> Object | None:
        return find_document(self.output)

    @property
    def version(self) -> str:
        """The release that a doctor states."""
        return str((self.document or {}).get("Version", ""))

    @property
    def error(self) -> str:
        """Why there is no document."""
        return (self.output.strip().splitlines() or ["no output"])[-1]


@dataclass(frozen=True)
class PluginInput:
    """The Kubernetes objects, with lists flattened, and the sections, sorted by name."""

    objects: tuple[Object, ...]
    sections: tuple[Section, ...] = ()

    def select_objects(self, kind: str) -> list[Object]:
        return [item for item in self.objects if item.get("kind") == kind]

    def select_sections(self, kind: str) -> list[Section]:
        return [section for section in self.sections if section.kind == kind]


def parse_plugin_input(text: str) -> PluginInput:
    """Parse the standard input of a step. Raises PluginError."""
    objects: list[Object] = []
    while text := text.lstrip():
        try:
            document, end = json.JSONDecoder().raw_decode(text)
            objects += document.get("items", [document])
        except (ValueError, AttributeError, TypeError):
            raise PluginError("the input is not what 'kubectl weave' sends: expected Kubernetes objects") from None
        text = text[end:]
    return PluginInput(tuple(objects))
