"""The scripts of report.html: its own, the embedded plotly.js, and a security policy that allows only these two.

plotly.js is 4.8 MB; compressed it takes 2 MB of the page and unpacks in a few hundredths of a second.
"""

import base64
import gzip
import hashlib
import pkgutil
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from markupsafe import Markup

TEMPLATES = Path(__file__).parent / "templates"
_PAGE_SCRIPTS = ("page.js", "export.js", "view.js", "curves.js", "player.js")


@dataclass(frozen=True)
class Scripts:
    """``page_code`` is the page's script, ``plotly`` the compressed library ("" if the page has no charts).

    ``policy`` is the Content-Security-Policy: nothing is loaded from elsewhere, and only these scripts run, so a name
    that ended up in the page as code would have no effect.
    """

    page_code: Markup
    plotly: Markup
    policy: str


def build_scripts(*, with_plotly: bool) -> Scripts:
    page_code = "\n".join(["", *((TEMPLATES / name).read_text("utf-8") for name in _PAGE_SCRIPTS)])
    packed, checksum = _pack_plotly() if with_plotly else ("", "")
    allowed = [_hash_script(page_code.encode()), *([checksum] if checksum else [])]
    policy = {
        "default-src": "'none'",
        "img-src": "data: blob:",
        "style-src": "'unsafe-inline'",
        "script-src": " ".join(f"'{source}'" for source in allowed),
        "base-uri": "'none'",
        "form-action": "'none'",
    }
    return Scripts(Markup(page_code), Markup(packed), "; ".join(f"{name} {value}" for name, value in policy.items()))


@cache
def _pack_plotly() -> tuple[str, str]:
    """plotly.js, compressed and encoded as base64, and the checksum of the original."""
    code = pkgutil.get_data("plotly", "package_data/plotly.min.js")
    assert code is not None
    return base64.b64encode(gzip.compress(code, 6, mtime=0)).decode(), _hash_script(code)


def _hash_script(code: bytes) -> str:
    return f"sha256-{base64.b64encode(hashlib.sha256(code).digest()).decode()}"
