"""Stack traces of stuck processes."""

import os
import signal
import time

import pytest

from gossipsim.world import processes


@pytest.mark.slow
def test_a_process_that_answers_late_is_waited_for() -> None:
    traces = processes.CrashTraces()
    child = os.fork()
    if child == 0:
        traces.enable()
        signal.pthread_sigmask(signal.SIG_BLOCK, [processes.TRACE_SIGNAL])
        time.sleep(4 * processes.MIN_TRACE_SECONDS)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [processes.TRACE_SIGNAL])
        time.sleep(60)
        os._exit(0)
    try:
        time.sleep(0.2)
        processes.request_trace(child)
        assert "test_crash_traces.py" in (traces.read() or "")
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        traces.close()
