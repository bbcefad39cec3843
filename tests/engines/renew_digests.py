"""Declares that the faster copies equal today's built-in code: `python -m tests.engines.renew_digests`.

Rewrites the digests in engines/edits.py and engines/task_edits.py. For a new entry, write "00000000" first.
"""

import pkgutil
import re
from pathlib import Path

from gossipsim.engines import edits, task_edits
from gossipsim.engines.digests import hash_method

ENTRY = re.compile(r'"(\w+)": "([0-9a-f]{8})"')


def list_entries():
    """The (class, method) of each digest by module, in the order of the module's text."""
    entries = {edits: [], task_edits: []}
    compiled = edits.COMPILED_STEP, edits.COMPILED_STEP_SIZE, edits.COMPILED_ORACLES
    for table in (*compiled, edits.STACKED_ORACLES, edits.STACKED_PROJECTIONS):
        for cls, digests in table.items():
            entries[edits] += [(cls, name) for name in digests]
    for table in (task_edits.LOSSES, *task_edits.LOSS_PARTS.values(), task_edits.METRICS):
        for path, digests in table.items():
            cls = pkgutil.resolve_name(task_edits.PACKAGE + path)
            entries[task_edits] += [(cls, name) for name in digests]
    return entries


def renew(text, entries):
    """The text of a module with current digests, and the methods whose digests have changed."""
    changed = []
    for match, (cls, name) in zip(ENTRY.finditer(text), entries, strict=True):
        assert match[1] == name, "list_entries must follow the order of the tables"
        method = f"{cls.__name__}.{name}"
        digest = hash_method(cls, name)
        if digest is None:
            raise ValueError(f"{method} must be a plain function of gossipsim.optim or gossipsim.tasks")
        if digest != match[2]:
            text = text[: match.start(2)] + digest + text[match.end(2) :]
            changed.append(method)
    return text, changed


def main():
    for module, entries in list_entries().items():
        file = Path(module.__file__)
        text, changed = renew(file.read_text(), entries)
        file.write_text(text)
        print(f"{file.name}: renewed {', '.join(changed) or 'nothing'}")


if __name__ == "__main__":
    main()
