"""Keeps the effects of a forked trial away from the user's files, pipes, sockets and shared memory.

This prevents accidents, and is not a sandbox. It does not cover new connections, other programs, or the files that
`os.open` and compiled libraries open. A trial that would miss its own files gives up, and has no outcome.
"""

from __future__ import annotations

import builtins
import ctypes
import fcntl
import io
import mmap
import os
import queue
import shutil
import socket
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import numpy as np

from gossipsim.utils.cache_folder import get_cache_folder
from gossipsim.utils.torch_private import redirect_saved_archives
from gossipsim.utils.user_code import is_user_file

MAX_COPIED_BYTES = 1 << 24
"""Size up to which a trial gets its own copy of a file or of shared memory. Larger ones are mostly data sets."""

MAX_COPIED_TOTAL = 1 << 28
"""Limit for all copies of shared memory together, since a data set can consist of many small mappings."""

_MAP_FIXED = 0x10  # on Linux; the module mmap lacks it

_PROGRAM_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.spawn", "os.exec"})
_LOCAL_HOSTS = ("127.", "localhost", "::1")

_SCRATCH = ".scratch"
"""The suffix of the leftovers that are removed even after a complete trial."""


class Seal:
    """The stand-ins for one fork. The parent creates and watches them, and the child calls :meth:`apply`.

    Inherited pipes and sockets lead to the parent, which discards what arrives. One byte waits in the other direction.
    If it is gone, the trial has asked another program for an answer.

    Attributes:
        sinks: The parent's ends. It must :meth:`drain` those that are readable.
    """

    def __init__(self) -> None:
        self._folder = os.path.realpath(tempfile.mkdtemp(prefix="gossipsim-trial-"))
        self._leftovers = f"{self._folder}/leftovers"  # links to the temporary files and locks that the trial holds
        os.mkdir(self._leftovers)
        self._open_files: dict[str, str] = {}  # the stand-ins of inherited descriptors, by the paths of their files
        self._stream, stream_sink = socket.socketpair()
        # This type ignores the address of `sendto`, which a stream refuses.
        self._datagrams, datagram_sink = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.sinks = [stream_sink, datagram_sink]
        for sink in self.sinks:
            sink.send(b"\n")
            sink.shutdown(socket.SHUT_WR)

    def drain(self, sink: socket.socket) -> None:
        """Discards what the child has sent."""
        if not sink.recv(1 << 20):
            self.sinks.remove(sink)
            sink.close()

    def has_read_connection(self) -> bool:
        """Whether the child has read from an inherited pipe or socket. Its outcome then means nothing."""
        flags = socket.MSG_PEEK | socket.MSG_DONTWAIT
        return not (self._stream.recv(1, flags) and self._datagrams.recv(1, flags))

    def has_written_file(self) -> bool:
        """Whether the child has written to a stand-in, which other programs do not see."""
        entries = [entry for entry in os.scandir(self._folder) if entry.path != self._leftovers]
        return any(entry.stat().st_mtime > 0 for entry in entries)

    def remove_leftovers(self, *, was_cut_short: bool) -> None:
        """Removes each `TemporaryDirectory` of the trial. If it was cut short, also its locks and temporary files."""
        for link in Path(self._leftovers).glob("*"):
            if not was_cut_short and link.suffix != _SCRATCH:
                continue
            with suppress(OSError):
                path = link.readlink()
                if path.is_dir():
                    shutil.rmtree(path)
                else:
                    path.unlink()

    def close(self) -> None:
        for end in (self._stream, self._datagrams, *self.sinks):
            end.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def apply(self, keep: int) -> None:
        """Seals this process for good. Only the descriptor `keep` still leads out."""
        self._replace_descriptors(keep)
        _copy_shared_memory()
        _lift_queue_limits()
        files = _StandInFiles(self._folder, self._leftovers)
        files.install()

        def observe(event: str, arguments: tuple[Any, ...]) -> None:
            if event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
                files.lend(arguments[0], is_scratch=_find_caller("tempfile.TemporaryDirectory.__init__") is not None)
            elif event == "open" and _creates_lock_file(*arguments):
                files.lend(arguments[0])  # or the trial could not remove it, and would wait for its own lock
            elif event == "sqlite3.connect" and _is_path(arguments[0]) and not os.path.lexists(arguments[0]):
                files.exempt(arguments[0])  # SQLite creates a real file, which the trial may have to remove
            elif self._breaks_trial(event, arguments):
                files.undo_links()
                os._exit(0)
            elif event in _PROGRAM_EVENTS:
                files.has_run_program = True

        sys.addaudithook(observe)

    def _breaks_trial(self, event: str, arguments: tuple[Any, ...]) -> bool:
        """Whether an operation would miss what the trial has written, or start a program that outlives the trial."""
        if event == "subprocess.Popen" and _may_start_server():
            return True
        if event in _PROGRAM_EVENTS or (event == "socket.connect" and _is_local_request(*arguments)):
            return self.has_written_file()
        if event == "open" and self._open_files and _is_path(arguments[0]) and arguments[1] == "r":
            stand_in = self._open_files.get(os.path.realpath(os.fsdecode(arguments[0])))
            return stand_in is not None and os.stat(stand_in).st_mtime > 0
        return False

    def _replace_descriptors(self, keep: int) -> None:
        own = {keep, *(end.fileno() for end in (self._stream, self._datagrams, *self.sinks))}
        # The listing includes a descriptor of its own, which is closed by now.
        listed = [int(name) for name in os.listdir("/dev/fd") if os.path.exists(f"/dev/fd/{name}")]
        for descriptor in set(listed) - own - {0, 1, 2}:
            stand_in = self._open_stand_in(descriptor)
            if stand_in is not None:
                os.dup2(stand_in, descriptor, inheritable=os.get_inheritable(descriptor))
                os.close(stand_in)

    def _open_stand_in(self, descriptor: int) -> int | None:
        """A new descriptor to replace an inherited one; None if that one stays."""
        status = os.fstat(descriptor)
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        access = flags & os.O_ACCMODE
        if stat.S_ISSOCK(status.st_mode):
            return os.dup((self._datagrams if _is_datagram_socket(descriptor) else self._stream).fileno())
        if stat.S_ISFIFO(status.st_mode):
            return os.dup(self._stream.fileno())
        if not stat.S_ISREG(status.st_mode):
            return os.open(os.devnull, os.O_WRONLY) if access == os.O_WRONLY else None
        if access == os.O_RDONLY or (access == os.O_RDWR and status.st_size > MAX_COPIED_BYTES):
            return None
        # Even a file that is only written needs a real one: /dev/null refuses fsync.
        path = f"{self._folder}/{descriptor}"
        if access == os.O_RDWR:
            shutil.copyfile(f"/dev/fd/{descriptor}", path)
        stand_in = os.open(path, flags | os.O_CREAT)
        os.lseek(stand_in, os.lseek(descriptor, 0, os.SEEK_CUR) if access == os.O_RDWR else 0, os.SEEK_SET)
        os.utime(path, (0, 0))  # not written yet
        self._open_files[os.path.realpath(f"/dev/fd/{descriptor}")] = path
        return stand_in


def _creates_lock_file(path: object, mode: str | None, flags: int) -> bool:
    return mode is None and bool(flags & os.O_EXCL) and isinstance(path, str | bytes) and not os.path.lexists(path)


def _find_caller(function: str) -> CodeType | None:
    """The code that has called the function with this dotted name; None if that function is not running."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}" != function:
        frame = frame.f_back
    return frame.f_back.f_code if frame is not None and frame.f_back is not None else None


def _may_start_server() -> bool:
    """Whether the user's function that calls `Popen` leaves the program running, judging by the methods it names."""
    caller = _find_caller("subprocess.Popen.__init__")
    if caller is None:
        return False
    return is_user_file(caller.co_filename) and {"communicate", "wait"}.isdisjoint(caller.co_names)


def _is_local_request(connection: socket.socket, address: Any) -> bool:
    """Whether a connection leads to a program that can see this machine's files, and answer."""
    if connection.type != socket.SOCK_STREAM:
        return False
    if connection.family != socket.AF_UNIX:
        return str(address[0]).startswith(_LOCAL_HOSTS)
    if "pymp-" in str(address):  # a socket of `multiprocessing`, on which loaders also pass their batches
        caller = _find_caller("multiprocessing.connection.Client")
        return caller is not None and is_user_file(caller.co_filename)
    return True


def _is_datagram_socket(descriptor: int) -> bool:
    kind = ctypes.c_int()
    size = ctypes.c_int(ctypes.sizeof(kind))
    # A socket object would apply the script's default timeout to the descriptor, which the parent shares.
    ctypes.CDLL(None).getsockopt(descriptor, socket.SOL_SOCKET, socket.SO_TYPE, ctypes.byref(kind), ctypes.byref(size))
    return kind.value == socket.SOCK_DGRAM


def _copy_shared_memory() -> None:
    """Makes shared mappings private, the smallest first. The locks and values of `multiprocessing` are there."""
    mappings = []
    with suppress(FileNotFoundError):
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            if b" rw-s " in line:
                start, end = (int(bound, 16) for bound in line.split()[0].split(b"-"))
                mappings.append((end - start, start))
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = _MAP_FIXED | mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    total = 0
    for size, start in sorted(mappings):
        total += size
        if size > MAX_COPIED_BYTES or total > MAX_COPIED_TOTAL:
            return
        content = ctypes.string_at(start, size)
        ctypes.CDLL(None).mmap(ctypes.c_void_p(start), ctypes.c_size_t(size), protection, flags, -1, ctypes.c_long(0))
        ctypes.memmove(start, content, size)


def _lift_queue_limits() -> None:
    """A logger such as TensorBoard's fills a queue for a thread, which the fork does not have."""
    put = queue.Queue.put

    def put_without_limit(self: queue.Queue[Any], *args: Any, **kwargs: Any) -> None:
        self.maxsize = 0
        put(self, *args, **kwargs)

    queue.Queue.put = put_without_limit  # type: ignore[method-assign]


class _Listing(Iterator[os.DirEntry[Any]]):
    """Entries of a folder, with the methods of the result of `os.scandir`."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> _Listing:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


class _StandInFiles:
    """Gives each path that the trial writes, creates or removes a stand-in, which it then sees instead.

    Caches stay real, since a compiler must find its files. So do the temporary files that the trial creates.
    The output of its programs is real, but its removal is not: the trial's copy of that output would be lost, too.
    """

    def __init__(self, folder: str, leftovers: str) -> None:
        self._root = f"{folder}/files"
        self._leftovers = leftovers
        self._lent: dict[str, str] = {}  # the link in `leftovers` of each path that the trial has to remove
        self._exempt: tuple[str, ...] = (f"{folder}/",)
        self._claimed: set[str] = set()  # these paths, and all below them, are looked up under the root
        self._links: set[str] = set()  # the real links that the trial has made to existing files
        self.has_run_program = False
        self._thread = threading.local()
        self.exempt(get_cache_folder())
        for cache in (get_cache_folder().parent, os.environ.get("TORCHINDUCTOR_CACHE_DIR")):
            if cache and not Path.cwd().is_relative_to(os.path.realpath(cache)):
                self.exempt(cache)

    def exempt(self, path: str | os.PathLike[str]) -> None:
        self._exempt += (f"{self._resolve(path)}/",)

    def lend(self, path: str | os.PathLike[str], *, is_scratch: bool = False) -> None:
        """Lets the trial create a real file or folder. See :meth:`Seal.remove_leftovers`."""
        real = self._resolve(path)
        if not self._is_claimed(real) and (real in self._lent or not self._stays_real(real)):
            self.exempt(real)
            suffix = _SCRATCH if is_scratch else ""
            link = self._lent.setdefault(real, f"{self._leftovers}/{len(self._lent)}{suffix}")
            with suppress(FileExistsError):
                os.symlink(real, link)

    def undo_links(self) -> None:
        """Removes the trial's real links, so that its repeat can make them again."""
        if not self.has_run_program:  # otherwise, the repeat may find that program's output, and skip its setup
            for link in list(self._links):
                with suppress(OSError):
                    os.remove(link)

    def install(self) -> None:
        builtins.open = io.open = partial(self._open, io.open)
        with suppress(AttributeError):  # `np.savetxt` keeps a reference of its own
            np.lib._datasource._file_openers._file_openers[None] = io.open  # type: ignore[attr-defined]
        redirect_saved_archives(self._locate_for_writing)
        wrappers: dict[Callable[..., Any], tuple[str, ...]] = {
            self._rename: ("rename", "replace"),
            self._remove: ("remove", "unlink", "rmdir"),
            self._make_folder: ("mkdir",),
            self._make_symlink: ("symlink",),
            self._make_hard_link: ("link",),
            self._list_names: ("listdir",),
            self._list_entries: ("scandir",),
            self._inspect: ("stat", "lstat", "readlink", "open", "chmod", "utime", "listxattr"),
        }
        for wrapper, names in wrappers.items():
            for name in filter(partial(hasattr, os), names):
                setattr(os, name, partial(wrapper, getattr(os, name)))

    # Paths

    def _resolve(self, path: Any, dir_fd: int | None = None) -> str:
        """The absolute path, without links among its folders."""
        base = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
        folder, name = os.path.split(os.path.abspath(os.path.join(base, os.fsdecode(path))))
        self._thread.is_resolving = True  # `realpath` calls `os.lstat`
        try:
            return os.path.join(os.path.realpath(folder), name)
        finally:
            self._thread.is_resolving = False

    def _is_claimed(self, real: str) -> bool:
        return real in self._claimed or any(str(folder) in self._claimed for folder in Path(real).parents)

    def _stays_real(self, real: str) -> bool:
        is_exempt = f"{real}/".startswith(self._exempt) or "/__pycache__/" in f"{real}/" or "/torchinductor_" in real
        return is_exempt and not self._is_claimed(real)

    def _claim(self, real: str) -> str:
        """The stand-in of a path. A new one does not exist yet, as if the file had been removed."""
        if not self._is_claimed(real):
            os.makedirs(os.path.dirname(self._root + real), exist_ok=True)
            shutil.rmtree(self._root + real, ignore_errors=True)  # the stand-ins within a folder
            self._claimed.add(real)
        return self._root + real

    def _locate(self, path: Any, dir_fd: int | None = None) -> Any:
        """The stand-in of a path if it has one, otherwise the path."""
        if not self._claimed or not _is_path(path) or getattr(self._thread, "is_resolving", False):
            return path
        real = self._resolve(path, dir_fd)
        return self._root + real if self._is_claimed(real) else path

    def _locate_for_writing(self, path: Any, *, keeps_content: bool = False) -> Any:
        if not _is_path(path):
            return path
        real = self._resolve(path)
        if self._is_claimed(real):
            return self._root + real
        is_file = os.path.isfile(real)
        is_new = not os.path.exists(real) and os.path.isdir(os.path.dirname(real))
        if self._stays_real(real) or not (is_file or is_new):  # a device, a named pipe, or an error of the user
            return path
        is_copied = keeps_content and is_file and os.path.getsize(real) <= MAX_COPIED_BYTES
        content = Path(real).read_bytes() if is_copied else None
        stand_in = self._claim(real)
        if content is not None:
            Path(stand_in).write_bytes(content)
        return stand_in

    # The replacements of Python's functions

    def _open(self, original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if set(mode).isdisjoint("wax+"):
            file = self._locate(file)
        elif kwargs.get("opener") is None:  # a temporary file has one
            file = self._locate_for_writing(file, keeps_content="a" in mode or "r" in mode)
        return original(file, mode, *args, **kwargs)

    def _inspect(self, original: Callable[..., Any], path: Any = None, *args: Any, **kwargs: Any) -> Any:
        return original(self._locate(path, kwargs.get("dir_fd")), *args, **kwargs)

    def _list_names(self, original: Callable[..., list[Any]], path: Any = ".") -> list[Any]:
        return self._merge_listings(original, path, get_name=lambda name: name)

    def _list_entries(self, original: Callable[..., Any], path: Any = ".") -> _Listing:
        return _Listing(self._merge_listings(original, path, get_name=lambda entry: entry.name))

    def _merge_listings(self, list_folder: Callable[..., Any], path: Any, get_name: Callable[[Any], Any]) -> list[Any]:
        """The real contents of a folder, with the trial's changes."""
        contents = list(list_folder(self._locate(path)))
        if not self._claimed or not _is_path(path) or isinstance(path, bytes):
            return contents
        real = os.path.dirname(self._resolve(os.path.join(path, "entry")))
        names = {os.path.basename(claimed) for claimed in self._claimed if os.path.dirname(claimed) == real}
        if not names or self._is_claimed(real):
            return contents
        stand_ins = [entry for entry in list_folder(self._root + real) if get_name(entry) in names]
        return [entry for entry in contents if get_name(entry) not in names] + stand_ins

    def _make_symlink(self, original: Callable[..., None], src: Any, dst: Any, *_: Any, **options: Any) -> None:
        link = self._resolve(dst, options.get("dir_fd"))
        target = self._resolve(os.path.join(os.path.dirname(link), os.fsdecode(src)))
        if self._stays_real(link) or os.path.lexists(link):
            original(src, self._locate(link))
        elif self._stays_real(target):  # a temporary file, or the stand-in that another link leads to
            original(target, self._claim(link))
        elif self._is_claimed(target) or not os.path.exists(target):
            original(self._root + target, self._claim(link))
        elif self._is_claimed(link):
            os._exit(0)  # writes through such a stand-in would reach real files
        else:
            original(src, link)
            self._links.add(link)

    def _make_hard_link(self, original: Callable[..., None], src: Any, dst: Any, **options: Any) -> None:
        link = self._resolve(dst, options.get("dst_dir_fd"))
        source = self._resolve(src, options.get("src_dir_fd"))
        if self._stays_real(link) or os.path.lexists(link):
            original(self._locate(source), self._locate(link))
        else:
            shutil.copyfile(source, link)

    def _make_folder(self, original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        real = self._resolve(path, kwargs.get("dir_fd"))
        is_new = not os.path.lexists(real) and os.path.isdir(os.path.dirname(real))
        original(self._claim(real) if is_new and not self._stays_real(real) else self._locate(real), *args, **kwargs)

    def _remove(self, original: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        real = self._resolve(path, dir_fd)
        if real in self._links:
            self._links.remove(real)
            original(real)
            if not self._is_claimed(real):
                return
        if self._is_claimed(real) or self._stays_real(real) or not os.path.lexists(real):
            original(self._locate(real))
        else:
            self._claim(real)
        if real in self._lent:  # another process may take the same lock
            with suppress(FileNotFoundError):
                os.unlink(self._lent[real])

    def _rename(self, original: Callable[..., None], src: Any, dst: Any, **folders: int | None) -> None:
        source = self._resolve(src, folders.get("src_dir_fd"))
        target = self._resolve(dst, folders.get("dst_dir_fd"))
        if self._stays_real(source) and self._stays_real(target):
            original(source, target)
        elif self._is_claimed(source) and os.path.islink(source):
            original(self._locate(source), self._claim(target))
        elif source != target and os.path.isdir(source):  # shutil goes through the functions above
            shutil.copytree(source, target, dirs_exist_ok=True)
            shutil.rmtree(source)
        elif source != target:
            shutil.copyfile(source, target)
            os.remove(source)


def _is_path(value: object) -> bool:
    return isinstance(value, str | bytes | os.PathLike)
