"""Gives the errors of building a run the file, line and path of the spec that caused them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from gossipsim.config import ConfigError, RunSpec
from gossipsim.spec import BuildError, format_error_line
from gossipsim.utils.streams import seeded


class HasRun(Protocol):
    """The parts of a run, of which only the specs are needed."""

    run: RunSpec


def config_error(parts: HasRun, path: str, message: str) -> ConfigError:
    """An error about the spec at `path`."""
    return ConfigError([f"{parts.run.origins.of(path)}: {message}"])


@contextmanager
def config_errors_at(parts: HasRun, path: str) -> Iterator[None]:
    """Converts exceptions from building the spec at `path` to errors with file and line."""
    try:
        yield
    except ConfigError:
        raise
    except BuildError as error:
        raise config_error(parts, f"{path}.{error.path}" if error.path else path, error.message) from error
    except (Exception, SystemExit) as error:
        prefix = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        raise config_error(parts, path, f"{prefix}{format_error_line(error)}") from error


@contextmanager
def seeded_build(parts: HasRun, path: str, seed: int = 0) -> Iterator[None]:
    """Like :func:`config_errors_at`, with random numbers that only depend on `seed`; 0 for parts shared by all runs."""
    with config_errors_at(parts, path), seeded(seed, None, f"building {path}"):
        yield


@contextmanager
def network_errors(parts: HasRun) -> Iterator[None]:
    """Like :func:`config_errors_at`, for errors of the network, which start with the invalid part."""
    with config_errors_at(parts, "network.topology"):
        try:
            yield
        except ValueError as error:
            raise ConfigError([locate_network_error(parts, format_error_line(error))]) from error


def locate_network_error(parts: HasRun, message: str) -> str:
    """An error of the network with the file and line of the invalid part."""
    path = next((path for path in ("network.weights", "network.nodes") if message.startswith(path)), "network.topology")
    return f"{parts.run.origins.of(path)}: {message.removeprefix(f'{path}: ')}"
