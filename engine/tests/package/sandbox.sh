# shellcheck shell=bash
# The scripts of this directory source this file first. It runs the script again with its own mounts, processes, network and
# host name. Changes to /etc, /usr and /var go to memory and end with the script, and so do its processes. Needs root.
#
# The scripts get the directory of the built programs as their first argument.
set -euo pipefail
if [[ $$ -ne 1 || ${RINGKV_SANDBOX:-} != entered ]]; then
    exec env -i RINGKV_SANDBOX=entered RINGKV_PROFILE=none PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
        timeout -s KILL "${seconds_max:-240}" unshare --mount --net --uts --pid --mount-proc --kill-child bash "$0" "$@"
fi

fail() { echo "FAILED: $*" >&2; exit 1; }
set -E
trap 'fail "line $LINENO: $BASH_COMMAND"' ERR

# eventually COMMAND...: repeats the command until it succeeds.
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" >/run/said 2>&1; do
        ((SECONDS < deadline)) || fail "$*: $(</run/said)"
        sleep 0.1
    done
}

# prints TEXT COMMAND...: the command must print exactly this text.
prints() {
    local said
    said=$("${@:2}")
    [[ $said == "$1" ]] || fail "${*:2} printed '$said', not '$1'"
}

# has_licenses DIR: the directory must have the texts of the C and C++ libraries, and of crates with and without a file.
has_licenses() {
    local file=$1/THIRD-PARTY-LICENSES path holder
    for path in rocksdb/LICENSE.{Apache,leveldb} jemalloc/COPYING {aws-lc,zstd,liblz4/lib,liburing}/LICENSE; do
        grep -q ": $path\$" "$file" || fail "$file lacks $path"
    done
    for holder in 'The LevelDB Authors' 'Jason Evans' 'Yann Collet' 'Meta Platforms' 'Jens Axboe' 'Carl Lerche'; do
        grep -q "Copyright.*$holder" "$file" || fail "$file lacks the copyright of $holder"
    done
    # Each crate is named in the list, and again before a text.
    # shellcheck disable=SC2016 # these are awk's fields
    prints '' awk '/^===/ { texts = 1 } /^[a-z0-9_-]+ [0-9][^ ]*: / { if (texts) delete bare[$1 $2]; else bare[$1 $2] }
        END { for (crate in bare) print crate }' "$file"
    grep -q 'Rust Standard Library' "$1/RUST-LICENSES.html"
}

here=$(cd "$(dirname "$0")" && pwd)
packaging=$here/../../../tools/packaging

# prepare_containers PROGRAMS: provides what containers get from their image and by default: the program, a bridge, 64 KiB of locked
# memory, and in /run a seccomp profile without io_uring.
prepare_containers() {
    install "$1/ringkv" /usr/local/bin/ringkv
    install -m 644 "$here/seccomp.py" "$packaging/seccomp.json" /run
    # The default profile differs from RingKV's in its rule for io_uring.
    python3 - <<'END'
import json
from pathlib import Path

file = Path("/run/seccomp.json")
profile = json.loads(file.read_text())
next(rule for rule in profile["syscalls"] if "io_uring_setup" in rule["names"])["action"] = "SCMP_ACT_ERRNO"
file.write_text(json.dumps(profile))
END
    ulimit -l 64
    mkdir -p /var/lib/ringkv
    ip link add bridge type bridge
    ip address add 10.0.0.254/24 dev bridge
    ip link set bridge up
}

mount -t tmpfs -o mode=755 tmpfs /run
# These whiteouts hide the files of a node that runs on the host.
mkdir -p /run/upper/{etc,var/lib}
mknod /run/upper/etc/ringkv c 0 0
mknod /run/upper/var/lib/ringkv c 0 0
for directory in /etc /usr /var; do
    mkdir -p "/run/upper$directory" "/run/work$directory"
    mount -t overlay -o "lowerdir=$directory,upperdir=/run/upper$directory,workdir=/run/work$directory" overlay "$directory"
done
# Without this link, dpkg would write into the /lib of the host.
[[ -L /lib ]] || fail "/lib is not a link into /usr"
ip link set lo up

# A prebuilt RocksDB is usually in a home directory, which other accounts cannot read.
mkdir /run/libraries
ldd "$1/ringkv" | awk '$2 == "=>" && $3 !~ "^(/usr)?/lib" { print $3 }' | xargs -r cp -t /run/libraries
export LD_LIBRARY_PATH=/run/libraries
