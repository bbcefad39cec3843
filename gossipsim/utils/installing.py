"""Tells users how to install an optional package."""


def format_install_hint(package: str) -> str:
    """The command that installs a package.

    It never names an extra of gossipsim: the project is not on PyPI, where its name may belong to someone else.

    >>> format_install_hint("pyarrow")
    'pip install pyarrow'
    """
    return f"pip install {package}"
