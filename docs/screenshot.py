"""Takes the pictures of reports that the README and the manual show. It needs `chromium` on the PATH."""

import shutil
from pathlib import Path

from playwright.sync_api import sync_playwright

WIDTH = 1240


def photograph_report(report: Path, picture: Path) -> None:
    """Saves the top of a report, down to the caption of its first figure."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": WIDTH, "height": 2000})
        page.goto(report.resolve().as_uri())
        box = page.locator("figure").first.bounding_box()
        page.screenshot(path=picture, clip={"x": 0, "y": 0, "width": WIDTH, "height": box["y"] + box["height"] + 12})
        browser.close()
