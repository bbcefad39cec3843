"""Text for error messages: paths inside a document, values as JSON, close names, and commands to type."""

from __future__ import annotations

import difflib
import itertools
import json
import re
import shlex
import textwrap
import unicodedata
from collections.abc import Callable, Iterable

from gossipsim.utils.spelling import PYTHON, spell_value, use_spelling

Path = tuple[str | int, ...]

_MAX_VALUE_LENGTH = 60
_MAX_LINE_LENGTH = 1500
_JOINERS = "\u200c\u200d"
_TYPE_NOUNS: dict[type, str] = {str: "a string", list: "a list", dict: "an object"}

MAX_NAME_LENGTH = 100
"""Characters of a display name."""


def format_dotted_path(path: Path) -> str:
    """A path inside a JSON document in dotted form.

    >>> format_dotted_path(("optimizers", 0, "params", "lr"))
    'optimizers[0].params.lr'
    >>> format_dotted_path(("grid", "network.nodes", 1))
    'grid["network.nodes"][1]'
    """
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        elif part and all(character.isalnum() or character in "_-$" for character in part):
            text += f".{part}" if text else part
        else:
            text += f"[{json.dumps(part)}]"
    return text


def format_error_line(error: BaseException) -> str:
    """The message of an error, without line breaks."""
    message = " ".join(str(error).split())
    if isinstance(error, MemoryError) and type(error).__module__.startswith("numpy"):  # it only describes its array
        return f"needs more memory than is free ({message})"
    return message or ("needs more memory than is free" if isinstance(error, MemoryError) else "")


def make_printable(text: str) -> str:
    r"""One line of limited length, without control characters.

    >>> make_printable("two\nlines and \x1b[31m colours")
    'two lines and \\x1b[31m colours'
    """
    joined = " ".join(text.splitlines())
    line = "".join(character if is_text(character) else ascii(character)[1:-1] for character in joined)
    if len(line) <= _MAX_LINE_LENGTH:
        return line
    return f"{line[: _MAX_LINE_LENGTH // 2]} ... {line[-_MAX_LINE_LENGTH // 2 :]}"


def shorten_name(name: str) -> str:
    """A generated name, cut to the length that a configuration allows. A call loses its last arguments.

    >>> shorten_name(f"SGD(lr=0.1, momentum=0.{'3' * 100})")
    'SGD(lr=0.1,...)'
    """
    if len(name) <= MAX_NAME_LENGTH:
        return name
    stem, _, arguments = name.removesuffix(")").partition("(")
    kept = textwrap.shorten(arguments, max(MAX_NAME_LENGTH - len(f"{stem}()"), len("...")), placeholder="...")
    return f"{name[: MAX_NAME_LENGTH - len('...')]}..." if kept in ("", "...") else f"{stem}({kept})"


def is_text(line: str) -> bool:
    """Whether all characters are printable. Allows joiners, which Persian, Indian scripts and emoji need, and spaces of
    any width, but not marks that change the text direction.

    >>> is_text("می\u200cخواهم"), is_text("Adam\u00a0W"), is_text("\u202e")
    (True, True, False)
    """
    return all(
        character.isprintable() or character in _JOINERS or unicodedata.category(character) == "Zs"
        for character in line
    )


def escape_markdown(text: str) -> str:
    r"""Escapes a name for a cell of a Markdown table.

    >>> escape_markdown("a|b <script>")
    'a\\|b &lt;script&gt;'
    """
    escaped = re.sub(r"([\\|*_`\[\]])", r"\\\1", " ".join(text.split()))
    return escaped.replace("<", "&lt;").replace(">", "&gt;")  # not every reader of Markdown knows \<


def describe_value(value: object) -> str:
    """A value as shortened JSON, with its type.

    >>> describe_value("8")
    '"8" (a string)'
    """
    try:
        text = spell_value(value)
    except TypeError, ValueError:
        return f"a Python {type(value).__name__}"
    if len(text) > _MAX_VALUE_LENGTH:
        text = f"{text[:_MAX_VALUE_LENGTH]}..."
    type_noun = next((noun for cls, noun in _TYPE_NOUNS.items() if isinstance(value, cls)), None)
    return f"{text} ({type_noun})" if type_noun else text


class Mismatch(str):
    """The message "expected ..., got ...", with its values.

    Attributes:
        expected: The description of what fits.
        got: The description of the value, with any hint.
        is_list_for_one: Whether several values were given where no list or object fits.
        in_python: The text for a value that was passed from Python, although the configuration is a file.
    """

    expected: str
    got: str
    is_list_for_one: bool
    in_python: str

    @classmethod
    def of(cls, value: object, describe: Callable[[], str], *, takes_container: bool, hint: str = "") -> Mismatch:
        def format_text() -> str:
            return f"expected {describe()}, got {describe_value(value)}{hint}"

        message = cls(format_text())
        message.expected = describe()
        message.got = describe_value(value) + hint
        message.is_list_for_one = isinstance(value, list) and len(value) > 1 and not (takes_container or hint)
        with use_spelling(PYTHON):
            message.in_python = format_text()
        return message


def did_you_mean(word: str, candidates: Iterable[str], *, similarity: float = 0.6) -> str:
    """`` (did you mean 'ring'?)`` for the closest candidate, ignoring case; empty if none is close.

    >>> did_you_mean("Rnig", ["ring", "star"])
    " (did you mean 'ring'?)"
    >>> did_you_mean("karate", ["ring", "star"])
    ''
    >>> did_you_mean("learning_rate", ["training_step", "lr"])
    " (did you mean 'lr'?)"
    """
    by_lower_case: dict[str, str] = {}
    for candidate in candidates:
        by_lower_case.setdefault(candidate.lower(), candidate)
    matches = difflib.get_close_matches(word.lower(), by_lower_case, n=1, cutoff=similarity)
    initials = "".join(part[:1] for part in word.lower().split("_"))
    if len(initials) > 1 and initials in by_lower_case:
        matches = [initials]
    return f" (did you mean '{by_lower_case[matches[0]]}'?)" if matches else ""


_PUBLISHED_NAMES = dict.fromkeys(("dsgt", "dgt", "gt", "gtdsgd"), "GradientTracking")
"""Abbreviations in papers, in lower case and without hyphens. They are suggested, but not accepted."""

_MIN_WORDS_LENGTH = 9
"""A method's name of this length consists of words, in which a wrong letter is a typing error."""


def suggest_method(name: str, candidates: Iterable[str]) -> str:
    """Like :func:`did_you_mean`, for methods. In a short name, one other letter makes another method.

    So a short name may differ only in case, punctuation, and swapped or doubled letters.

    >>> [suggest_method(name, ["DSGD", "FedAvg"]) for name in ("d-sdg", "DSGT", "FedAvgM")]
    [" (did you mean 'DSGD'?)", '', '']
    """
    candidates = list(candidates)
    published = _PUBLISHED_NAMES.get("".join(filter(str.isalnum, name.lower())))
    if published in candidates:
        return f" (did you mean '{published}'?)"
    with_same_letters = [other for other in candidates if _sort_letters(other) == _sort_letters(name)]
    long_names = [other for other in candidates if len(other) >= _MIN_WORDS_LENGTH]
    return did_you_mean(name, with_same_letters) or did_you_mean(name, long_names, similarity=0.9)


def _sort_letters(name: str) -> list[str]:
    """The letters and digits in lower case, with one for each run of equal ones."""
    return sorted(letter for letter, _ in itertools.groupby(filter(str.isalnum, name.lower())))


def format_command(*arguments: object) -> str:
    """A command of gossipsim, as a shell takes it.

    >>> print(format_command("report", "workflow/fw study"))
    gossipsim report 'workflow/fw study'
    """
    return shlex.join(["gossipsim", *map(str, arguments)])


def format_install_hint(package: str) -> str:
    """The command that installs a package.

    It never names an extra of gossipsim: the project is not on PyPI, where its name may belong to someone else.

    >>> format_install_hint("pyarrow")
    'pip install pyarrow'
    """
    return f"pip install {package}"
