"""Runs the cases, and prints the table. tools/verify/kernels describes the options."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from . import Failure, image, packages
from .cases import Case, Run, all_cases
from .guest import Guest

ROW = "{:<17} {:<7} {:<5} {:<13} {:<28} {:>7}  {}"


def run_case(case: Case, tools: packages.Tools, kernel: Path, programs: Path, out: Path) -> bool:
    """Prints the row of a case. Returns true if it has passed."""
    began, work = time.monotonic(), Path(tempfile.mkdtemp(prefix="-".join(case.words()) + ".", dir=out))
    binary, release = next(kernel.rglob("vmlinuz*")), next(kernel.rglob("lib/modules/*")).name
    image.write_initramfs(work / "initramfs", tools, kernel, programs, case.disk, case.file_system)
    image.write_disk(work / "disk", tools, case.file_system)
    run = Run(case, lambda: Guest(tools, binary, work, case.disk, 500 if case.queue else 0, case.has_numa))
    problem = None
    try:
        result = f"passed: {run.run()}"
    except (Failure, OSError) as error:
        result, problem = f"FAILED: {run.step}", error
        run.save_logs(work / "nodes.log")
    finally:
        run.guest.kill()
        (work / "initramfs").unlink()
        (work / "disk").unlink()
    print(ROW.format(*case.words(), release, round(time.monotonic() - began), result), flush=True)
    if problem is None:
        shutil.rmtree(work)
    else:
        tails = "".join(f"\n--- {log}\n{log.read_text(errors='replace')[-6000:]}" for log in sorted(work.glob("*.log")))
        print(f"kernels: {run.step}: {problem}{tails}", file=sys.stderr)
    return problem is None


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/verify/kernels")
    for option in ("--programs", "--cache", "--out"):
        parser.add_argument(option, type=lambda text: Path(text).absolute())
    parser.add_argument("--only", action="append", type=lambda text: set(text.split(",")), default=[])
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--install", action="store_true")
    options = parser.parse_args()
    for words in options.only:
        if not any(words <= set(case.words()) for case in all_cases()):
            raise Failure(f"no case has the words {', '.join(sorted(words))}; see --list")
    cases = [case for case in all_cases() if any(words <= set(case.words()) for words in options.only or [set()])]
    if options.list:
        print("\n".join(",".join(case.words()) for case in cases))
        return 0
    tools = packages.Tools(options.cache)
    kernels = {case.suite: packages.kernel(options.cache, case.suite) for case in cases}
    if options.install:
        return 0
    options.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=options.out) as work:
        programs = image.programs_in(options.programs, Path(work, "package"))
        print(packages.run(programs / "ringkv", "--version"))
        print(ROW.format("suite", "disk", "files", "load", "kernel", "seconds", "result"), flush=True)
        passed = sum(run_case(case, tools, kernels[case.suite], programs, options.out) for case in cases)
    print(f"\n{passed} passed, {len(cases) - passed} failed")
    return int(passed < len(cases))


if __name__ == "__main__":
    # An exception also ends QEMU.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"kernels: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
