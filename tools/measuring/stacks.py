"""Reads stacks from `perf script`, and assigns each sample to a stage of the work.

The stage of a sample is that of its innermost known frame: a copy counts as a copy, whatever its caller is. Its owner is the
innermost module of RingKV, RocksDB or the runtime in the stack.
"""

import collections
import re

KERNEL = [
    ("kernel: copying", r"copy_(from|to)_(iter|user)|_copy_|copy_(page|folio)|rep_movs|skb_copy|csum_and_copy"),
    ("kernel: scheduler and wake-ups", r"sched|try_to_wake|ttwu|finish_task|futex|eventfd|pick_next|wake_up|hrtimer"
                                       r"|(en|de)queue_(task|entity)|update_(load|curr)|ep_|epoll|poll_idle|switch_"),
    ("kernel: tcp", r"tcp_|inet_|ip_|__ip|sock_|sk_|skb|net_rx|napi|loopback|dev_(queue|hard)|nf_|__sys_(send|recv)"),
    ("kernel: block and file system", r"blk_|bio_|submit_bio|ext4_|jbd2|xfs_|iomap|dio_|virtblk|nvme|scsi|fsync|vfs_write"
                                      r"|filemap|folio|writeback|file_(read|write)_iter|elv_|dd_"),
    ("kernel: io_uring", r"io_|__do_sys_io_uring"),
    ("kernel: memory", r"fault|clear_page|alloc_pages|get_page|mmap|munmap|madvise|rmqueue|free_(unref|pages)|zap_"),
    ("kernel: other", r""),
]

# Functions that show what is done, but not for which caller.
DEEDS = [
    ("allocation", r"^_?_?(libc_)?(malloc|free|cfree|calloc|realloc|memalign|posix_memalign)|^_int_|__rust_|__rdl_|_rjem_"
                   r"|^je_|^mi_|operator (new|delete)|^tcache|unlink_chunk|sysmalloc|malloc_consolidate"),
    ("copying", r"mem(cpy|move|set|cmp|chr)|cpu_cache::stream"),
    ("checksum", r"crc32|crc64|xxh|XXH|\bchecksum::"),
]

OWNERS = [
    ("RocksDB", r"rocksdb|LZ4_|ZSTD_"),
    ("wal", r"\b(ringkv_)?wal::"),
    ("raft", r"\b(ringkv_)?raft::"),
    ("framing and encoding", r"flatbuffers|\b(ringkv_)?net::(frame|peer|protocol|generated|types|resp)"),
    ("client library", r"\b(ringkv_)?net::client"),
    ("network", r"\b(ringkv_)?net::|engine(_\w+)?::driver::(peers|clients)"),
    ("apply and reads (store)", r"engine(_\w+)?::(store|machine|data_dir|driver::storage_threads)"),
    ("replica", r"engine(_\w+)?::core::replica"),
    ("core", r"engine(_\w+)?::core"),
    ("driver, server", r"engine(_\w+)?::"),
    ("load generator", r"ringkv_bench|\bbench::|hdrhistogram"),
    ("runtime (glommio)", r"glommio|uring_sys|iou::|futures|async_|flume|concurrent_queue"),
]


def compiled(rules):
    return [(name, re.compile(pattern)) for name, pattern in rules]


KERNEL, DEEDS, OWNERS = compiled(KERNEL), compiled(DEEDS), compiled(OWNERS)
WIDTH, ROWS_MAX = 48, 30
HEAD = re.compile(r"^\s*(\S.*?)\s+(\d+)/(\d+)\s*:?\s*$")
FRAME = re.compile(r"^\s+[0-9a-f]+\s+(.*?)\s+\((.*)\)\s*$")
KERNEL_FILE = re.compile(r"\[(?!unknown|vdso|vsyscall|heap|stack|anon)")
RUST_HASH = re.compile(r"::h[0-9a-f]{16}$|\+0x[0-9a-f]+$")


def read_samples(lines):
    """Yields (pid, comm, frames), innermost frame first; a frame is (symbol, is_kernel)."""
    head, frames = None, []
    for line in lines:
        frame = FRAME.match(line)
        if frame:
            symbol = RUST_HASH.sub("", RUST_HASH.sub("", frame.group(1)))
            # The kernel's frames are the innermost ones; modules have names like [ext4].
            kernel = KERNEL_FILE.match(frame.group(2)) is not None and all(above for _, above in frames)
            frames.append((symbol, kernel))
            continue
        start = HEAD.match(line)
        if start or not line.strip():
            if head and frames:
                yield head[0], head[1], frames
            head, frames = ((int(start.group(2)), start.group(1)) if start else None), []
    if head and frames:
        yield head[0], head[1], frames


def first_match(rules, symbols, default):
    for symbol in symbols:
        for name, pattern in rules:
            if pattern.search(symbol):
                return name
    return default


def owner_of(frames):
    return first_match(OWNERS, (symbol for symbol, kernel in frames if not kernel), "unattributed")


def kernel_stage(symbols):
    """Returns the stage. The innermost frame is often a generic function, so each rule is tried on all kernel frames in turn."""
    for name, pattern in KERNEL:
        if any(pattern.search(symbol) for symbol in symbols):
            return name
    return KERNEL[-1][0]


def stage_of(frames):
    in_kernel = [symbol for symbol, kernel in frames if kernel]
    if in_kernel:
        # The innermost function decides first: a copy inside TCP is a copy.
        leaf = first_match(KERNEL[:2], in_kernel[:3], None)
        return leaf or kernel_stage(in_kernel[:12])
    return first_match(DEEDS, [frames[0][0]], None) or owner_of(frames)


def print_table(title, counts, totals, sample_us):
    """counts: row -> process -> samples. A sample stands for `sample_us` of each request."""
    processes = sorted(totals, key=lambda name: (name == "bench", name))
    print(f"\n{title}: µs of CPU per request")
    print(f"{'':{WIDTH}}" + "".join(f"{name[:11]:>12}" for name in processes) + f"{'all':>12}{'share':>8}")
    for name, row in [*sorted(counts.items(), key=lambda row: -row[1].total())[:ROWS_MAX], ("all", totals)]:
        cells = "".join(f"{samples * sample_us:12.2f}" for samples in (*(row[process] for process in processes), row.total()))
        print(f"{name[: WIDTH - 1]:{WIDTH}}{cells}{100 * row.total() / totals.total():7.1f}%")


def report(samples, names, sample_us):
    by_stage, by_owner, by_symbol, deeds = (collections.defaultdict(collections.Counter) for _ in range(4))
    totals = collections.Counter()
    for pid, comm, frames in samples:
        process = names.get(pid, comm)
        stage = stage_of(frames)
        totals[process] += 1
        by_stage[stage][process] += 1
        by_owner[owner_of(frames)][process] += 1
        by_symbol[("[k] " if frames[0][1] else "") + frames[0][0]][process] += 1
        if stage in ("copying", "allocation", "checksum"):
            deeds[f"{stage} for {owner_of(frames)}"][process] += 1
    print_table("By stage (what is done)", by_stage, totals, sample_us)
    print_table("By owner (for whom)", by_owner, totals, sample_us)
    if deeds:
        print_table("Copies, allocations and checksums, by owner", deeds, totals, sample_us)
    print_table("By symbol", by_symbol, totals, sample_us)


def fold(samples, names):
    """Returns one line `process;frame;frame count` for each stack."""
    stacks = collections.Counter()
    for pid, comm, frames in samples:
        frames = [symbol.replace(";", ",") + ("_[k]" if kernel else "") for symbol, kernel in reversed(frames)]
        stacks[";".join([names.get(pid, comm), *frames])] += 1
    return "".join(f"{stack} {count}\n" for stack, count in sorted(stacks.items()))
