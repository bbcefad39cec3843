"""matplotlib settings of all figures, and fonts for names in any script."""

import unicodedata
import zlib
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib import font_manager
from matplotlib.ft2font import FT2Font

from gossipsim.results.files import write_bytes
from gossipsim.utils.named_warnings import WarningText, issue_warning

FONT = "gossipsim sans"
FONT_SIZE = 8
LINE_WIDTH = 1.2
MARKER_SIZE = 3.2
TICK_FONT_SIZE = 7
_LETTERS = {*range(0x20, 0x7F), *range(0xA0, 0x180), *range(0x391, 0x3CA)}  # Latin and Greek
_LETTERS |= set(map(ord, "−×·±‖₀₁₂∇–—…⁻⁰¹²³⁴⁵⁶⁷⁸⁹∞≤≥≈"))
_SETTINGS: dict[str, Any] = {
    "font.size": FONT_SIZE,
    "axes.labelsize": 8,
    "axes.titley": 1.0,  # a fixed place is not searched for
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "grid.linewidth": 0.4,
    "grid.color": "#dddddd",
    "lines.linewidth": LINE_WIDTH,
    "lines.markersize": MARKER_SIZE,
    "pdf.fonttype": 42,  # TrueType: journals refuse Type 3
    "text.parse_math": False,  # names of optimizers may hold a dollar sign
    "xtick.labelsize": TICK_FONT_SIZE,
    "ytick.labelsize": TICK_FONT_SIZE,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
}


class MissingFont(UserWarning):
    """No installed font has a character of a name."""


def configure_matplotlib(text: Iterable[str], **settings: Any) -> None:
    """Configures matplotlib for figures that show `text`, independently of the user's settings.

    Warns about characters that no installed font has.
    """
    mpl.rcdefaults()
    _register_font_subset()
    uncovered = {character for character in "".join(text) if ord(character) not in _LETTERS and _is_visible(character)}
    families = [FONT, "DejaVu Sans", *_find_fallback_fonts("".join(sorted(uncovered)))] if uncovered else [FONT]
    rc_params: Any = {**_SETTINGS, "font.family": families, **settings}
    mpl.rcParams.update(rc_params)


def is_customized(setting: Any) -> bool:
    """Whether the user has changed one of the rcParams."""
    return bool(mpl.rcParams[setting] != mpl.rcParamsDefault[setting])


def scale_line(width: float) -> float:
    """A width of the report's figures, in the current style."""
    return width * float(mpl.rcParams["lines.linewidth"] / LINE_WIDTH)


def scale_marker(size: float) -> float:
    """A marker size of the report's figures, in the current style."""
    return size * float(mpl.rcParams["lines.markersize"] / MARKER_SIZE)


def _is_visible(character: str) -> bool:
    return not unicodedata.category(character).startswith(("C", "Z"))


@lru_cache(maxsize=16)
def _find_fallback_fonts(characters: str) -> list[str]:
    """Installed fonts that together have what DejaVu Sans lacks."""
    missing = set(characters) - _read_font_characters(font_manager.findfont("DejaVu Sans"))
    families: list[str] = []
    for file in sorted(font_manager.findSystemFonts(), key=_rank_font) if missing else ():
        if covered := missing & _read_font_characters(file):
            missing -= covered
            font_manager.fontManager.addfont(file)  # which may be younger than matplotlib's list
            families.append(font_manager.get_font(file).family_name)
        if not missing:
            break
    if missing:
        message = f"no installed font has {''.join(sorted(missing))}: plots show boxes instead"
        issue_warning(
            WarningText("incomplete-output", f"{message}; install one, such as Noto Sans"), MissingFont, stacklevel=2
        )
    return families


def _rank_font(file: str) -> tuple[bool, str]:
    name = Path(file).stem.lower()
    return any(variant in name for variant in ("bold", "italic", "oblique", "black", "thin", "light", "mono")), name


def _read_font_characters(file: str) -> set[str]:
    try:
        return set(map(chr, FT2Font(file).get_charmap()))
    except OSError, RuntimeError:
        return set()


def _register_font_subset() -> None:
    """Makes a small cut of DejaVu Sans known to matplotlib as ``gossipsim sans``.

    matplotlib parses a font's whole file for every PDF; with the cut, a PDF takes half the time (0.10 s for
    0.21 s). Characters beyond Latin and Greek come from the full font.
    """
    if any(font.name == FONT for font in font_manager.fontManager.ttflist):
        return
    # the name changes with what the cut is made of
    checksum = zlib.crc32(f"{mpl.__version__} {sorted(_LETTERS)}".encode())
    path = Path(mpl.get_cachedir()) / f"gossipsim_sans_{checksum:08x}.ttf"
    if not path.exists():
        _write_font_subset(Path(font_manager.findfont("DejaVu Sans")), path)
    font_manager.fontManager.addfont(path)


def _write_font_subset(source: Path, target: Path) -> None:
    import io

    from fontTools.subset import Options, Subsetter  # type: ignore[import-untyped]
    from fontTools.ttLib import TTFont  # type: ignore[import-untyped]

    subsetter = Subsetter(Options(layout_features=[], hinting=False, drop_tables=["FFTM"], name_IDs=["*"]))
    subsetter.populate(unicodes=_LETTERS)
    with TTFont(source) as font:
        subsetter.subset(font)
        for record in font["name"].names:
            if record.nameID in (1, 3, 4, 6, 16):  # family, unique, full, PostScript, typographic names
                record.string = FONT.replace(" ", "-") if record.nameID == 6 else FONT
        content = io.BytesIO()
        font.save(content)
    write_bytes(target, content.getvalue())
