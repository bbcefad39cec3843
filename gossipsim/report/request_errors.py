"""Errors about the options of a table. Python and the command line each spell these options in their own way."""

from collections.abc import Mapping

PYTHON_OPTIONS = {
    **{name: f"`{name}`" for name in ("metrics", "rows", "columns", "percent")},
    "where": "results.where({name}={value!r})",
}
COMMAND_OPTIONS = {
    **{name: f"--{name}" for name in ("metrics", "rows", "columns", "percent")},
    "where": "--where '{name}={value}'",
}


class RequestError(ValueError):
    """A message with options as fields. `str` has those of Python.

    >>> error = RequestError("add it to {rows}, or use {where}", name="topology", value="ring")
    >>> print(error)
    add it to `rows`, or use results.where(topology='ring')
    >>> print(error.spell(COMMAND_OPTIONS))
    add it to --rows, or use --where 'topology=ring'
    """

    def __init__(self, template: str, **values: str) -> None:
        super().__init__(template)
        self.template = template
        self.values = values

    def spell(self, options: Mapping[str, str]) -> str:
        used = {name: form.format(**self.values) for name, form in options.items() if f"{{{name}}}" in self.template}
        return self.template.format(**used, **self.values)

    def __str__(self) -> str:
        return self.spell(PYTHON_OPTIONS)
