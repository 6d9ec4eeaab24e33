"""Runs `PasswordRotation` in the simulator, where no event loop runs and storing takes no time."""

from collections.abc import Awaitable, Callable, Sequence

from mesh.password_rotation import PasswordRotation
from mesh.router import Router


def complete[T](step: Awaitable[T]) -> T:
    """Return the result of a coroutine that waits for nothing."""
    try:
        next(step.__await__())
    except StopIteration as end:
        return end.value
    raise AssertionError("the coroutine waits")


def handle_at_once(handle: Callable[[], Awaitable[None]]) -> bool:
    complete(handle())
    return True


def create_rotation(router: Router, entropy: Callable[[int], bytes]) -> PasswordRotation:
    async def store_nothing(passwords: Sequence[bytes]) -> None:
        pass

    return PasswordRotation(router, store_nothing, handle_at_once, entropy)
