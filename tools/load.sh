# shellcheck shell=bash
# Functions for tools/profile, tools/flamegraph and tools/budget: start a new cluster, run the load generator in the
# background, and list the processes to observe. Source this file after lib.sh.

: "${ringkv_root:?source lib.sh first}"
load_clients=${RINGKV_LOAD_CLIENTS:-16}
load_pipeline=${RINGKV_LOAD_PIPELINE:-32}
load_keys=${RINGKV_LOAD_KEYS:-100000}
load_pid=''

# load_ended: stops all processes that the script has started.
load_ended() {
    if [[ -n $load_pid ]]; then kill -TERM "$load_pid" 2>/dev/null || true; fi
    "$ringkv_root/tools/cluster" stop
}

# load_begin DIR: starts three new nodes with their data in DIR/cluster; they are stopped when the script ends.
load_begin() {
    need_binaries
    raise_limits
    export RINGKV_CLUSTER_DIR=$1/cluster
    mkdir -p "$1"
    "$ringkv_root/tools/cluster" start --fresh --nodes 3
    trap load_ended EXIT
    "$ringkv_root/tools/cluster" settle
    endpoints=$("$ringkv_root/tools/cluster" endpoints)
}

# load_command OP SECONDS JSON [OPTION...]: sets load_words to the load generator's command line.
load_words=()
load_command() {
    local op=$1 seconds=$2 json=$3
    shift 3
    load_words=("$(bench_binary)" "$op" --endpoints "$endpoints" --value-size 4096 --clients "$load_clients"
        --pipeline "$load_pipeline" --seconds "$seconds" --keys "$load_keys" --distribution uniform --warmup 0 --json "$json" "$@")
}

# load_keys_for OP DIR: writes the keys for a load that reads.
load_keys_for() {
    [[ $1 != write ]] || return 0
    say "writing $load_keys keys"
    load_command read 1 "$2/load.json"
    "${load_words[@]}" >"$2/load.txt"
}

# load_start OP SECONDS JSON [WORD...]: starts the load generator in the background, with the command WORD... if given;
# sets load_pid. Call load_keys_for first.
load_start() {
    local no_load=()
    [[ $1 == write ]] || no_load=(--no-load)
    load_command "$1" "$2" "$3" "${no_load[@]}"
    "${@:4}" "${load_words[@]}" >"${3%.json}.txt" &
    load_pid=$!
}

# load_wait: waits until the load generator has ended; fails if it or any request failed.
load_wait() {
    local status=0
    wait "$load_pid" || status=$?
    load_pid=''
    return "$status"
}

# load_stop: ends the measurement early; the load generator reports the results so far.
load_stop() {
    kill -TERM "$load_pid"
    load_wait
}

# Duration of a load that load_stop ends: longer than any measurement, but limited.
# shellcheck disable=SC2034 # read by the scripts that source this file
load_seconds_max=600

# node_processes: prints NAME=PID for each node, one per line.
node_processes() {
    local file name pid
    for file in "$RINGKV_CLUSTER_DIR"/node-*/pid; do
        name=${file%/pid}
        read -r pid _ <"$file"
        printf '%s=%s\n' "${name##*/}" "$pid"
    done
}

# pid_list NAME=PID...: prints only the pids, separated by commas.
pid_list() { printf '%s\n' "${@#*=}" | paste -sd,; }

# field FILE KEY: prints a number from the load generator's report.
field() { python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))[sys.argv[2]])' "$1" "$2"; }
