"""Real nodes, and one Chromium process in which each test has its own window."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import Page, async_playwright, expect

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.conftest import cluster
from tests.server.console.api import Api

__all__ = ["cluster"]

CHROMIUM = os.environ.get("CHROMIUM") or next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None
)
OPTIONS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-extensions", "--disable-default-apps",
    "--disable-dev-shm-usage", "--remote-debugging-port=0",
    # Whoever connects waits for every page that is open, and the browser's own first one may never be ready.
    "--no-startup-window",
)  # fmt: skip
TIMEOUT_MS = 90_000
LOOPBACK = re.compile(r"(blob:)?https?://(127\.0\.0\.1|localhost):")


@pytest.fixture
def api(cluster: LocalCluster) -> Api:
    return Api(cluster)


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start Chromium and yield its DevTools address."""
    if CHROMIUM is None:
        pytest.skip("needs Chromium: install it, or name it in CHROMIUM")
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
    command = [CHROMIUM, *OPTIONS, *as_root, f"--user-data-dir={tmp_path_factory.mktemp('chromium')}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, start_new_session=True) as process:
        assert process.stderr is not None
        try:
            address = next(line.split()[-1] for line in process.stderr if line.startswith("DevTools listening on"))
            process.stderr.close()
            yield address
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
async def page(api: Api, chromium: str) -> AsyncIterator[Page]:
    """Yield a page for the console of node 1."""
    async with window(chromium, api.address) as page:
        yield page


@asynccontextmanager
async def window(chromium: str, address: str) -> AsyncIterator[Page]:
    """A page of 1440 by 900 pixels.

    The test fails on a script error, a violation of the page's content security policy, or a request to another host.
    Secured test clusters have their own certificate authority, which the browser does not know.
    """
    async with async_playwright() as playwright:
        browser = await playwright.chromium.connect_over_cdp(chromium, timeout=TIMEOUT_MS)
        page = await browser.new_page(
            base_url=address, ignore_https_errors=True, viewport={"width": 1440, "height": 900}
        )
        faults: list[str] = []
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", lambda line: faults.append(line.text) if "Content Security" in line.text else None)
        page.on("request", lambda request: None if LOOPBACK.match(request.url) else faults.append(request.url))
        page.set_default_timeout(TIMEOUT_MS)
        expect.set_options(timeout=TIMEOUT_MS)
        yield page
        await page.context.close()
        assert faults == []
