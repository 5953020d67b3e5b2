"""Downloads Debian packages and unpacks them into a cache. Apt gets lists of its own, so nothing on the machine changes."""

import fcntl
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from . import Failure

# The cloud kernels have the same source as the general ones, but fewer drivers, so they are smaller and boot faster.
KERNEL = "linux-image-cloud-amd64"
# The packages with the files of one version. Newer kernels have several.
KERNEL_PART = re.compile(r"^linux-(?:image|binary|modules)-\d\S+$", re.MULTILINE)
HOST_PACKAGES = ["qemu-system-x86", "seabios", "xfsprogs", "e2fsprogs", "busybox-static"]
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def run(*command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    try:
        done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=900)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(f"cannot run {command[0]}: {error}") from error
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} has failed:\n{done.stdout}{done.stderr}")
    return done.stdout


class Apt:
    """Apt with its state in `work`. It has the machine's sources, or those of another suite on the machine's mirror."""

    def __init__(self, work: Path, suite: str | None = None) -> None:
        self.work = work
        (work / "lists/partial").mkdir(parents=True)
        (work / "archives/partial").mkdir(parents=True)
        lines = [
            f'Dir::State::Lists "{work}/lists";',
            f'Dir::Cache "{work}";',
            'Debug::NoLocking "true";',
            'Acquire::Languages "none";',
            'Acquire::Retries "3";',
            'Acquire::IndexTargets::deb::DEP-11::DefaultEnabled "false";',
            "#clear APT::Update;",
        ]
        targets = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI) $(RELEASE)")
        suites = {name: uri for uri, name in re.findall(r"^(\S+/debian/) (\S+)$", targets, re.MULTILINE)}
        if not suites or platform.machine() != "x86_64":
            raise Failure("this tool needs an x86-64 machine whose apt has a mirror of Debian")
        if suite is not None and suite not in suites:
            mirror = suites[min(suites)]
            (work / "sources.list").write_text(f"deb [arch=amd64 signed-by={KEYRING}] {mirror} {suite} main\n")
            lines += [f'Dir::Etc::SourceList "{work}/sources.list";', 'Dir::Etc::SourceParts "-";']
        if suite is not None:
            # The kernel that this machine has installed must not be a candidate.
            lines.append('Dir::State::Status "/dev/null";')
        (work / "apt.conf").write_text("\n".join(lines) + "\n")
        self.run("apt-get", "update")

    def run(self, program: str, *arguments: str) -> str:
        return run(program, "-qq", "-c", self.work / "apt.conf", *arguments, cwd=self.work / "archives")

    def unpack(self, packages: list[str], root: Path) -> None:
        self.run("apt-get", "download", *packages)
        for package in (self.work / "archives").glob("*.deb"):
            run("dpkg-deb", "--extract", package, root)


def cached(root: Path, fill: Callable[[Path, Path], None]) -> Path:
    """Returns `root`. If it is missing, `fill` gets a directory to work in, and the one that becomes `root`."""
    root.parent.mkdir(parents=True, exist_ok=True)
    with open(root.parent / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            print(f"kernels: downloading and unpacking {root}", file=sys.stderr)
            with tempfile.TemporaryDirectory(dir=root.parent) as work:
                fill(Path(work), Path(work, "root"))
                Path(work, "root").rename(root)
    return root


def kernel(cache: Path, suite: str) -> Path:
    """Returns the directory with the kernel of a suite, and its modules."""

    def fill(work: Path, root: Path) -> None:
        apt = Apt(work, suite)
        parts = KERNEL_PART.findall(apt.run("apt-cache", "depends", "--recurse", "--important", KERNEL))
        if not parts:
            raise Failure(f"the suite {suite} has no kernel for {KERNEL}")
        # A signed kernel has the same files as the unsigned one that may replace it.
        apt.unpack([part for part in parts if not part.endswith("-unsigned")], root)

    return cached(cache / suite, fill)


class Tools:
    """QEMU, BusyBox and the programs that make file systems, with those of their libraries that the machine lacks."""

    def __init__(self, cache: Path) -> None:
        def fill(work: Path, root: Path) -> None:
            apt = Apt(work)
            plan = apt.run("apt-get", "install", "--simulate", "--no-install-recommends", *HOST_PACKAGES)
            apt.unpack(sorted({*HOST_PACKAGES, *re.findall(r"^Inst (\S+)", plan, re.MULTILINE)}), root)

        self.root = cached(cache / "tools", fill)
        libraries = [self.root / place / "x86_64-linux-gnu" for place in ("usr/lib", "lib")]
        self.environment = os.environ | {"LD_LIBRARY_PATH": ":".join(map(str, libraries))}
        if (libraries[0] / "qemu").exists():
            self.environment["QEMU_MODULE_DIR"] = str(libraries[0] / "qemu")

    def program(self, name: str) -> Path:
        found = shutil.which(name, path=":".join(str(self.root / place) for place in ("usr/bin", "usr/sbin", "bin", "sbin")))
        if found is None:
            raise Failure(f"{self.root} has no {name}; delete that directory")
        return Path(found)
