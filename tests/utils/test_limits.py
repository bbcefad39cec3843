"""The limits of the process, from stand-ins for the files of the kernel and the variables of Slurm."""

import os

import pytest

from gossipsim.utils import limits


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    monkeypatch.setattr(limits, "CGROUP", tmp_path)
    for name in ("OWN_CGROUPS", "MEMINFO", "OWN_STATUS"):
        monkeypatch.setattr(limits, name, tmp_path / name)
    for name in [name for name in os.environ if name.startswith("SLURM_")]:
        monkeypatch.delenv(name)

    def write_files(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    write_files({"MEMINFO": "MemTotal: 99999 kB\nMemAvailable: 9000 kB"})
    return write_files


V1 = "3:cpu,cpuacct:/user/job\n4:memory:/user/job"


@pytest.mark.parametrize(
    ("own", "files", "cores"),
    [
        ("0::/", {"cpu.max": "250000 100000"}, 3),
        ("0::/user/job", {"user/cpu.max": "400000 100000", "user/job/cpu.max": "max 100000"}, 4),
        ("0::/user/job", {"user/job/cpu.max": "max 100000"}, 64),
        (V1, {"cpu,cpuacct/user/cpu.cfs_quota_us": "200000", "cpu,cpuacct/user/cpu.cfs_period_us": "100000"}, 2),
        (V1, {"cpu/cpu.cfs_quota_us": "50000", "cpu/cpu.cfs_period_us": "100000"}, 1),
        (V1, {"cpu/user/cpu.cfs_quota_us": "-1", "cpu/user/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_a_quota_of_any_level_limits_the_cores(write, own, files, cores):
    write(files | {"OWN_CGROUPS": own})
    assert limits.count_cores() == cores


@pytest.mark.parametrize(
    ("own", "files"),
    [
        ("0::/user/job", {"user/memory.max": "5000", "user/memory.stat": "anon 1000", "user/job/memory.max": "max"}),
        (V1, {"memory/user/job/memory.limit_in_bytes": "5000", "memory/user/job/memory.stat": "total_rss 1000"}),
    ],
)
def test_a_control_group_limits_the_memory(write, own, files):
    write({"OWN_CGROUPS": own})
    assert limits.read_limits().free_memory == 9000 * 1024
    write(files)
    assert limits.read_limits() == (64, 5000, 4000)


@pytest.mark.parametrize(
    ("variables", "cores", "megabytes"),
    [
        ({"CPUS_ON_NODE": "8", "MEM_PER_NODE": "5"}, 8, 5),
        ({"CPUS_ON_NODE": "4", "CPUS_PER_TASK": "2", "MEM_PER_CPU": "2", "MEM_PER_NODE": "0"}, 4, 8),
        ({"CPUS_ON_NODE": "4", "CPUS_PER_TASK": "2", "MEM_PER_CPU": "2", "STEP_ID": "0"}, 2, 8),
        ({"CPUS_ON_NODE": "4", "CPUS_PER_TASK": "2", "MEM_PER_CPU": "2", "STEP_ID": "4294967290"}, 4, 8),
    ],
)
def test_an_allocation_of_slurm_limits_both(write, monkeypatch, variables, cores, megabytes):
    write({"OWN_STATUS": "RssAnon: 1024 kB"})
    for name, value in variables.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert limits.read_limits() == (cores, megabytes << 20, (megabytes - 1) << 20)
