"""A running QEMU. It has no network; the host talks to it through two virtio ports.

The first port has a shell. The second is /dev/host in the guest, which `nc` connects to the Redis port of a node.
"""

import socket
import subprocess
from pathlib import Path

from . import Failure
from .packages import Tools

# Limit on any silence of the guest. Emulation on a busy machine is very slow.
SILENCE_S = 300
END = b"@@ exit code "


class Port:
    """The host's end of a virtio port."""

    def __init__(self) -> None:
        self.socket, self.far_end = socket.socketpair()
        self.socket.settimeout(SILENCE_S)
        self.input = self.socket.makefile("rb")

    def line(self) -> bytes:
        line = self.input.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("QEMU has ended")
        return line


class Guest:
    """Boots `work`/initramfs with `work`/disk. The console and QEMU's messages are added to `work`/console.log."""

    def __init__(self, tools: Tools, kernel: Path, work: Path, disk: str, requests_per_s: int, has_numa: bool) -> None:
        self.shell, self.redis = Port(), Port()
        command = [str(tools.program("qemu-system-x86_64"))]
        # Without the CPU's support, a virtual machine may still have a /dev/kvm, but one that boots no ordinary kernel.
        if {"vmx", "svm"} & set(Path("/proc/cpuinfo").read_text().split()):
            command += ["-accel", "kvm"]
        # Westmere is the oldest CPU on which a node runs.
        command += ["-accel", "tcg", "-cpu", "Westmere,+rdrand"]
        command += ["-nodefaults", "-no-user-config", "-nic", "none", "-display", "none", "-no-reboot", "-m", "3G"]
        command += ["-L", f"{tools.root}/usr/share/seabios", "-L", f"{tools.root}/usr/share/qemu", "-serial", "stdio"]
        command += ["-kernel", str(kernel), "-initrd", "initramfs"]
        options = "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check cryptomgr.notests tsc=reliable"
        command += ["-append", options + " isolcpus=2,3" * has_numa]
        if has_numa:
            command += ["-smp", "4,sockets=2,cores=2"]
            for node, cpus in enumerate(("0-1", "2-3")):
                command += ["-object", f"memory-backend-ram,id=memory{node},size=1536M"]
                command += ["-numa", f"node,nodeid={node},cpus={cpus},memdev=memory{node}"]
        # A kill of QEMU loses what the guest has not written, but not the host's page cache. So the host need not sync.
        command += ["-drive", f"id=disk,file=disk,format=raw,if=none,cache=unsafe,throttling.iops-total={requests_per_s}"]
        command += ["-device", {"virtio": "virtio-blk-pci", "nvme": "nvme"}[disk] + ",drive=disk,serial=ringkv"]
        command += ["-device", "virtio-serial-pci,max_ports=3"]
        far_ends = [port.far_end.fileno() for port in (self.shell, self.redis)]
        for number, descriptor in enumerate(far_ends, 1):
            command += ["-chardev", f"socket,id=port{number},fd={descriptor}"]
            command += ["-device", f"virtserialport,chardev=port{number},nr={number}"]
        with open(work / "console.log", "ab") as log:
            self.process = subprocess.Popen(
                command, cwd=work, env=tools.environment, pass_fds=far_ends, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.shell.far_end.close()
        self.redis.far_end.close()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def start(self, command: str) -> None:
        """Starts a command of the shell. Call `finish` before the next one."""
        self.shell.socket.sendall(f"{{ {command}\n}} </dev/null; printf '\\n{END.decode()}%s\\n' $?\n".encode())

    def finish(self) -> str:
        """Waits for the command, which must succeed, and returns its output."""
        output = b""
        while not (line := self.shell.line()).startswith(END):
            output += line
        text = output.decode(errors="replace").strip()
        if line != END + b"0\n":
            raise Failure(f"{line[3:].decode().strip()}: {text}")
        return text

    def run(self, command: str) -> str:
        self.start(command)
        return self.finish()
