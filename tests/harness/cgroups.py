"""Finds the control group of this process, in the hierarchy of version 2."""

from pathlib import Path

import psutil


def find_own_cgroup() -> Path | None:
    """Return the directory of this process's control group; None if the hierarchy is not mounted."""
    mounts = [mount.mountpoint for mount in psutil.disk_partitions(all=True) if mount.fstype == "cgroup2"]
    if not mounts:
        return None
    return Path(mounts[0], Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip())
