"""Keeps a lasting condition from filling the log."""

import logging


class Notices:
    """Logs each condition once, until it has ended. Unlike a problem record, it appears nowhere else."""

    def __init__(self, log: logging.Logger, level: int, template: str = "%s") -> None:
        self._log = log
        self._level = level
        self._template = template
        self.current: list[str] = []

    def replace(self, *texts: str) -> None:
        """Set the conditions that hold now. Empty texts are left out."""
        previous, self.current = self.current, list(filter(None, texts))
        for text in self.current:
            if text not in previous:
                self._log.log(self._level, self._template, text)
