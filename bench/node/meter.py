"""Runs a program of any release, and observes it from within: `python -P meter.py MODULE OUTPUT stalls|profile`.

SIGUSR2 starts the observation. OUTPUT gets lines with the monotonic time, CPU seconds, and a subject:

    stall            the event loop's thread used this much between two callbacks, which are due every 10 ms of CPU time
    THREAD;FRAME;…   a thread used this much since the previous sample, and is now in this stack
"""

import asyncio
import contextlib
import ctypes
import importlib
import os
import signal
import sys
import threading
import time
import traceback
from types import FrameType

STALL = "stall"
_CHECK_S, _SAMPLE_S = 0.01, 0.004


class Meter:
    def __init__(self, output: str, *, profiles: bool) -> None:
        self._output = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._profiles = profiles
        self._cpu_by_thread: dict[threading.Thread, float] = {}
        self._checked_at = 0.0
        # A timer in real time would wake an idle process, and a handler would interrupt its system calls.
        signal.pthread_sigmask(signal.SIG_BLOCK, () if profiles else (signal.SIGPROF,))

    def start(self, number: int, frame: FrameType | None) -> None:
        loop, self._checked_at = asyncio.get_running_loop(), time.thread_time()
        if self._profiles:
            signal.signal(signal.SIGPROF, self._sample_stacks)
            signal.setitimer(signal.ITIMER_PROF, _SAMPLE_S)
            return
        signals = ctypes.CDLL(None).signalfd(-1, (ctypes.c_uint64 * 16)(1 << signal.SIGPROF - 1), os.O_CLOEXEC)
        loop.call_soon_threadsafe(loop.add_reader, signals, self._read_signal, signals)
        signal.setitimer(signal.ITIMER_PROF, _CHECK_S, _CHECK_S)

    def _read_signal(self, signals: int) -> None:
        os.read(signals, 1024)
        self._measure_stall()

    def _measure_stall(self) -> None:
        before, self._checked_at = self._checked_at, time.thread_time()
        if self._checked_at - before > _CHECK_S:
            self._write_line(self._checked_at - before, STALL)

    def _sample_stacks(self, number: int, interrupted: FrameType | None) -> None:
        frames = sys._current_frames() | {threading.get_ident(): interrupted}
        for thread in threading.enumerate():
            # The thread may have ended. Source of its clock's ID: pthread_getcpuclockid(3) in glibc.
            with contextlib.suppress(KeyError, OSError):
                frame, now = frames[thread.ident or 0], time.clock_gettime(~(thread.native_id or 0) << 3 | 6)
                used, self._cpu_by_thread[thread] = now - self._cpu_by_thread.get(thread, now), now
                if used:
                    stack = [_name_function(caller) for caller, _ in traceback.walk_stack(frame)]
                    self._write_line(used, ";".join(["loop" if frame is interrupted else "thread", *stack[::-1]]))
        asyncio.get_running_loop().call_soon_threadsafe(self._measure_stall)
        signal.setitimer(signal.ITIMER_PROF, _SAMPLE_S)

    def _write_line(self, seconds: float, subject: str) -> None:
        os.write(self._output, f"{time.monotonic():.3f} {seconds:.5f} {subject}\n".encode())


def _name_function(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"


def main() -> None:
    module, output, mode = sys.argv[1:]
    del sys.argv[1:]
    signal.signal(signal.SIGUSR2, Meter(output, profiles=mode == "profile").start)
    importlib.import_module(module).main()


if __name__ == "__main__":
    main()
