"""The exports of one cluster. Counts and size are kept current, so a change costs only what it touches."""

from weave_py.kubernetes.clusters.services.model import Changes, ExportedService, ServiceChange, ServiceKey, Slice
from weave_py.kubernetes.clusters.services.wire import MAX_STATE_BYTES, measure_export, measure_slice


class ExportTable:
    """One cluster's exported Services."""

    def __init__(self) -> None:
        self.services: dict[ServiceKey, ExportedService] = {}
        self.endpoints = 0
        self.size = 0  # at least the length of the encoded Services, in bytes
        self.sizes: dict[ServiceKey, int] = {}

    @property
    def is_too_large(self) -> bool:
        return self.size > MAX_STATE_BYTES

    def list_as_changes(self) -> Changes:
        """The changes that lead from an empty table to this one."""
        return {key: ServiceChange(*service) for key, service in self.services.items()}

    def compute_change(self, key: ServiceKey, service: ExportedService) -> ServiceChange | None:
        """The change after which the table has this Service; None if it has it already."""
        held = self.services.get(key)
        if held == service:
            return None
        old = held.slices if held else {}
        changed = {name: part for name, part in service.slices.items() if old.get(name) != part}
        return ServiceChange(service.export, {**dict.fromkeys(old.keys() - service.slices.keys()), **changed})

    def apply_change(self, key: ServiceKey, change: ServiceChange | None) -> None:
        """Change one Service, or remove it with None."""
        held, others_size = self.services.pop(key, None), self.size - self.sizes.pop(key, 0)
        slices = dict(held.slices) if held else {}
        self.size -= measure_export(key, held.export) if held else 0
        for name, part in (dict.fromkeys(slices) if change is None else change.slices).items():
            self._count_slice(slices.pop(name, None), -1)
            if part is not None:
                slices[name] = part
                self._count_slice(part, 1)
        if change is not None:
            self.services[key] = ExportedService(change.export, slices)
            self.size += measure_export(key, change.export)
            self.sizes[key] = self.size - others_size

    def _count_slice(self, part: Slice | None, sign: int) -> None:
        if part is not None:
            self.endpoints += sign * len(part.endpoints)
            self.size += sign * measure_slice(part)
