"""Parses the text that `kubectl weave` pipes into the image, without I/O.

The text begins with any number of JSON documents from `kubectl get`. Sections follow: a line `@KIND WORD ...`, and the
output of one command, which is JSON if the command ran and an error message otherwise.
"""

import json
import re
from dataclasses import dataclass
from typing import Any

Object = dict[str, Any]
# The states of a node, as deploy/kubectl-weave names them, in which its router runs.
RUNNING_STATES = ("Ready", "NotReady")
_HEADER = re.compile(r"^@(node|pod|flow|doctor) (.*)\n?", re.MULTILINE)


class PluginInputError(Exception):
    """The input is not what the plugin sends. The text is one line."""


@dataclass(frozen=True, slots=True)
class Section:
    """The output of a command for a node or pod. `detail` is a node's state, or the name of a pod's probes."""

    kind: str
    name: str
    detail: str
    output: str

    @property
    def document(self) -> Object | None:
        """The command's JSON object, among any messages; None if there is none."""
        start = re.search(r"^\{", self.output, re.MULTILINE)
        try:
            return json.JSONDecoder().raw_decode(self.output, start.start())[0] if start else None
        except ValueError:
            return None

    @property
    def error(self) -> str:
        """Why there is no document."""
        return (self.output.strip().splitlines() or ["no output"])[-1]


@dataclass(frozen=True, slots=True)
class PluginInput:
    """The Kubernetes objects, with lists flattened, and the sections, sorted by name."""

    objects: tuple[Object, ...]
    sections: tuple[Section, ...]

    def select_objects(self, kind: str) -> list[Object]:
        return [item for item in self.objects if item.get("kind") == kind]

    def select_sections(self, kind: str) -> list[Section]:
        return [section for section in self.sections if section.kind == kind]


def parse_plugin_input(text: str) -> PluginInput:
    """Raises PluginInputError."""
    documents, *parts = _HEADER.split(text)
    objects: list[Object] = []
    while documents := documents.lstrip():
        try:
            document, end = json.JSONDecoder().raw_decode(documents)
            objects += document.get("items", [document])
        except (ValueError, AttributeError, TypeError):
            raise PluginInputError("the input is not what 'kubectl weave' sends: expected Kubernetes objects") from None
        documents = documents[end:]
    sections = [
        Section(kind, words.partition(" ")[0], words.partition(" ")[2], output)
        for kind, words, output in zip(parts[::3], parts[1::3], parts[2::3], strict=True)
    ]
    return PluginInput(tuple(objects), tuple(sorted(sections, key=lambda section: section.name)))
