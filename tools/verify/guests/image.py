"""Makes what a guest boots from: an initramfs with BusyBox, the drivers and the programs, and an empty disk."""

import lzma
import re
import stat
from pathlib import Path

from . import Failure
from .packages import Tools, run

PROGRAMS = ("ringkv", "ringkv-bench")
# Those that a kernel has built in are left out. The checksums come first, because drivers ask for them only by name.
MODULES = ["crc32c_generic", "crct10dif_generic", "crc64_rocksoft_generic", "virtio_pci", "virtio_console"]
DRIVERS = {"virtio": "virtio_blk", "nvme": "nvme"}
DISK_BYTES = 16 << 30

# Runs a shell on the first port of the host; see guest.py.
INIT = b"""#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin LD_LIBRARY_PATH=/lib HOME=/tmp RINGKV_PROFILE=none
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod "$module"; done
ip link set lo up
ulimit -n 65536
ulimit -l unlimited
until [ -e /dev/vport*p2 ]; do sleep 0.1; done
ln -s /dev/vport*p2 /dev/host
exec <>"$(echo /dev/vport*p1)" >&0 2>&0
exec sh
"""


def programs_in(path: Path, work: Path) -> Path:
    """Returns the directory of the programs. Unpacks a package or an archive into `work`."""
    if path.is_file() and path.suffix == ".deb":
        run("dpkg-deb", "--extract", path, work)
        path = work / "usr/bin"
    elif path.is_file():
        work.mkdir()
        run("tar", "-C", work, "--strip-components=1", "-xf", path)
        path = work / "bin"
    for program in PROGRAMS:
        if not (path / program).is_file():
            raise Failure(f"{path} has no program {program}; run 'cargo build --release', or give --programs")
    return path


def modules_of(kernel: Path, wanted: list[str]) -> dict[str, bytes]:
    """Returns the code of modules and of their dependencies, in the order in which they can be loaded."""
    files = {file.name.split(".")[0].replace("-", "_"): file for file in kernel.rglob("*.ko*")}
    modules: dict[str, bytes] = {}

    def add(name: str) -> None:
        if name in files and name not in modules:
            code = files[name].read_bytes()
            code = lzma.decompress(code) if files[name].suffix == ".xz" else code
            for names in re.findall(rb"\0depends=([\w,-]+)\0", code):
                for dependency in names.decode().replace("-", "_").split(","):
                    add(dependency)
            modules[name] = code

    for name in wanted:
        add(name)
    return modules


def write_initramfs(path: Path, tools: Tools, kernel: Path, programs: Path, disk: str, file_system: str) -> None:
    files = {"init": INIT, "bin/busybox": tools.program("busybox").read_bytes()}
    for program in PROGRAMS:
        files[f"bin/{program}"] = (programs / program).read_bytes()
        for name, library in re.findall(r"^\s*(?:([^/\s]+) => )?(/.+) \(0x", run("ldd", programs / program), re.MULTILINE):
            # The loader has no name, and must keep its path.
            files[f"lib/{name}" if name else library[1:]] = Path(library).read_bytes()
    for number, (name, code) in enumerate(modules_of(kernel, [*MODULES, DRIVERS[disk], file_system]).items()):
        files[f"modules/{number:02}-{name}.ko"] = code
    directories = {str(parent) for name in files for parent in Path(name).parents} | {"data", "dev", "proc", "sys", "tmp"}
    entries = [(name, stat.S_IFDIR, b"") for name in sorted(directories)]
    entries += [(name, stat.S_IFREG, content) for name, content in files.items()]
    # This is the format "newc" of cpio.
    with open(path, "wb") as archive:
        for inode, (name, kind, content) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
            fields = (inode, kind | 0o755, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
            for part in (f"070701{''.join(f'{field:08x}' for field in fields)}{name}\0".encode(), content):
                archive.write(part)
                archive.write(bytes(-len(part) % 4))


def write_disk(path: Path, tools: Tools, file_system: str) -> None:
    with open(path, "wb") as disk:
        disk.truncate(DISK_BYTES)
    # The oldest kernel must know all features. With few inodes, ext4 has no tables to fill in the background.
    options = {
        "ext4": ["-b", "4096", "-N", "8192", "-E", "lazy_itable_init=0"],
        "xfs": ["-i", "nrext64=0"],
    }
    run(tools.program(f"mkfs.{file_system}"), "-q", *options[file_system], path, env=tools.environment)
