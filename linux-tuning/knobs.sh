# shellcheck shell=bash
# The list of settings, for apply and revert, which source this file.
#
# Each setting is one line: RULE<tab>FILE<tab>WANTED. RULE is exact, at-least, at-most or one-of. For one-of, WANTED is a
# list, and apply sets its first word.

tuning_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck disable=SC2034 # read by apply and revert
state_dir=${RINGKV_TUNING_STATE:-/var/lib/ringkv-tuning}

say() { printf '%s\n' "$*"; }
die() { printf '%s: %s\n' "${0##*/}" "$*" >&2; exit 2; }
usage() { sed -n '2,/^[^#]/{s/^# \{0,1\}//p}' "$0"; }

sysctl_knobs() {
    local line rule=''
    while IFS= read -r line; do
        case $line in
            '#: '*) rule=${line#'#: '} ;;
            '#'* | '') ;;
            *)
                local key=${line%% =*} wanted=${line#*= }
                printf '%s\t/proc/sys/%s\t%s\n' "$rule" "${key//.//}" "$wanted"
                ;;
        esac
    done <"$tuning_dir/sysctl.conf"
}

# Prints the disks of the file system that contains a directory, by their names in /sys/block.
disks_under() {
    local device
    device=$(df --output=source -- "$1" 2>/dev/null | tail -n1)
    [[ $device == /dev/* ]] || return 0
    if command -v lsblk >/dev/null; then
        lsblk -nrso NAME,TYPE "$device" 2>/dev/null | awk '$2 == "disk" { print $1 }' | sort -u
    elif [[ -d /sys/block/${device#/dev/} ]]; then
        printf '%s\n' "${device#/dev/}"
    fi
}

disk_knobs() {
    local disk
    for disk in $(disks_under "$1"); do
        local queue=/sys/block/$disk/queue
        printf 'one-of\t%s\t%s\n' "$queue/scheduler" 'none kyber'
        printf 'exact\t%s\t%s\n' "$queue/rq_affinity" 2
        printf 'exact\t%s\t%s\n' "$queue/add_random" 0
        printf 'at-most\t%s\t%s\n' "$queue/read_ahead_kb" 128
    done
}

cpu_knobs() {
    local governor
    printf 'one-of\t%s\t%s\n' /sys/kernel/mm/transparent_hugepage/enabled 'madvise never'
    printf 'one-of\t%s\t%s\n' /sys/kernel/mm/transparent_hugepage/defrag 'defer+madvise madvise defer never'
    for governor in /sys/devices/system/cpu/cpu[0-9]*/cpufreq/scaling_governor; do
        if [[ -e $governor ]]; then printf 'exact\t%s\tperformance\n' "$governor"; fi
    done
}

# all_knobs DATA_DIR
all_knobs() {
    sysctl_knobs
    cpu_knobs
    disk_knobs "$1"
}

# value_of FILE: prints the value; for a choice such as "always [madvise] never" the selected word. Words are separated
# by one space, so that values can be compared.
value_of() {
    local text
    text=$(tr -s '\t ' '  ' 2>/dev/null <"$1") || return 1
    if [[ $text =~ \[([^]]+)\] ]]; then text=${BASH_REMATCH[1]}; fi
    printf '%s' "${text% }"
}

# satisfies RULE VALUE WANTED
satisfies() {
    case $1 in
        exact) [[ $2 == "$3" ]] ;;
        at-least) [[ ${2##* } -ge ${3##* } ]] ;;
        at-most) [[ ${2##* } -le ${3##* } ]] ;;
        one-of) [[ " $3 " == *" $2 "* ]] ;;
        *) die "unknown rule '$1'" ;;
    esac
}

# setting_of RULE VALUE WANTED: prints the value to write. That is the first of several choices. Of several numbers with a
# limit, only the last one changes.
setting_of() {
    case $1 in
        one-of) printf '%s' "${3%% *}" ;;
        at-least | at-most) printf '%s%s' "${2%"${2##* }"}" "${3##* }" ;;
        *) printf '%s' "$3" ;;
    esac
}

# Prints the name of a setting: the key of a sysctl, or the path without /sys.
name_of() {
    local name=${1#/proc/sys/}
    if [[ $name != "$1" ]]; then printf '%s' "${name//\//.}"; else printf '%s' "${1#/sys/}"; fi
}

default_data_dir() { if [[ -d /var/lib/ringkv ]]; then echo /var/lib/ringkv; else echo .; fi; }
