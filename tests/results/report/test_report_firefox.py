"""report.html in Firefox. Playwright drives only its own build, so this uses Firefox's protocol Marionette."""

import json
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from gossipsim.results import report
from tests.results import fake_experiment

FIREFOX = shutil.which("firefox-esr") or shutil.which("firefox")
PREFERENCES = {"marionette.port": 0, "network.dns.disabled": True, "network.proxy.type": 0}
SECONDS = 300  # other tests can take nine tenths of the processor time

pytestmark = [pytest.mark.release, pytest.mark.skipif(FIREFOX is None, reason="there is no Firefox")]


def wait_for_port(profile: Path) -> int:
    file = profile / "MarionetteActivePort"
    deadline = time.monotonic() + SECONDS
    while not (file.exists() and file.read_text()):
        assert time.monotonic() < deadline, "Firefox has not started"
        time.sleep(0.1)
    return int(file.read_text())


@pytest.fixture
def send(tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Sends a command to a new Firefox, and returns its result. A message is its length, a colon, and JSON."""
    lines = [f"user_pref({json.dumps(name)}, {json.dumps(value)});" for name, value in PREFERENCES.items()]
    (tmp_path / "user.js").write_text("\n".join(lines))

    def receive() -> Any:
        length = b"".join(iter(lambda: stream.read(1) or pytest.fail("Firefox has quit"), b":"))
        return json.loads(stream.read(int(length)))

    def call(name: str, **parameters: Any) -> Any:
        message = json.dumps([0, 0, name, parameters]).encode()
        connection.sendall(b"%d:%s" % (len(message), message))
        _, _, error, result = receive()
        assert error is None
        return result

    with subprocess.Popen([FIREFOX, "--headless", "--marionette", "--no-remote", "--profile", tmp_path]) as firefox:
        try:
            address = "127.0.0.1", wait_for_port(tmp_path)
            with socket.create_connection(address, SECONDS) as connection, connection.makefile("rb") as stream:
                receive()
                call("WebDriver:NewSession", timeouts={"implicit": 1000 * SECONDS})
                yield call
        finally:
            firefox.terminate()


def test_page_draws_its_curves_and_sorts_its_tables(send: Callable[..., Any], tmp_path: Path) -> None:
    directory = fake_experiment.experiment(tmp_path / "exp_0001", models=("MLP",))
    send("WebDriver:Navigate", url=report.build(directory, figures=False).as_uri())
    send("WebDriver:FindElement", using="css selector", value="#section-0 .scatterlayer .trace")
    script = """
      const table = document.querySelector("table.ranked"), head = table.querySelector("th.number");
      head.click();
      const values = [...table.tBodies[0].rows].map((row) => Number(row.cells[head.cellIndex].dataset.value));
      return [document.querySelector("#section-0 .shown").textContent, values];
    """
    shown, values = send("WebDriver:ExecuteScript", script=script, args=[])["value"]
    assert "8 of 8 curves" in shown
    assert (len(set(values)), values) == (8, sorted(values))
