"""The watched objects of this cluster, indexed by the Service that they belong to."""

from collections.abc import Iterable, Mapping
from typing import Any

from weave_py.kubernetes.clusters.services.model import ServiceKey
from weave_py.kubernetes.clusters.services.objects import CachedObject


class ObjectCache:
    """The watched objects, by Service.

    An edit of labels can change an object's type and key, so objects are identified by resource and name.
    """

    def __init__(self) -> None:
        self._by_name: dict[tuple[str, str, str], CachedObject] = {}
        self._by_key: dict[tuple[type, ServiceKey], dict[str, Any]] = {}

    def store(self, plural: str, item: CachedObject) -> list[CachedObject]:
        """Add or replace an object. Returns it after its previous state, if there is one."""
        previous = self.remove(plural, item)
        self._by_name[plural, item.key.namespace, item.name] = item
        self._by_key.setdefault((type(item), item.key), {})[item.name] = item
        return [*previous, item]

    def remove(self, plural: str, item: CachedObject) -> list[CachedObject]:
        """Remove the object with this name. Returns its last state, if there is one."""
        previous = self._by_name.pop((plural, item.key.namespace, item.name), None)
        if previous is None:
            return []
        siblings = self._by_key[type(previous), previous.key]
        del siblings[previous.name]
        if not siblings:
            del self._by_key[type(previous), previous.key]
        return [previous]

    def get_by_name(self, plural: str, namespace: str, name: str) -> CachedObject | None:
        return self._by_name.get((plural, namespace, name))

    def get_all[Kind: CachedObject](self, kind: type[Kind], key: ServiceKey) -> Mapping[str, Kind]:
        """A Service's objects of one type, by name."""
        return self._by_key.get((kind, key), {})

    def get_one[Kind: CachedObject](self, kind: type[Kind], key: ServiceKey) -> Kind | None:
        return next(iter(self.get_all(kind, key).values()), None)

    def list_keys(self, *kinds: type) -> Iterable[ServiceKey]:
        return [key for kind, key in self._by_key if kind in kinds]
