"""Runs a command under a seccomp profile, compiled by libseccomp as a container runtime does it.

usage: seccomp.py PROFILE COMMAND...

A system call that the profile does not list kills the process with SIGSYS instead of failing, so that a test notices it.
"""

import ctypes
import json
import os
import sys

KILL_PROCESS, ERRNO, ALLOW = 0x80000000, 0x00050000, 0x7FFF0000
OPERATORS = {"SCMP_CMP_EQ": 4, "SCMP_CMP_MASKED_EQ": 7}


class Comparison(ctypes.Structure):
    """libseccomp's `struct scmp_arg_cmp`."""

    _fields_ = [("index", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


def load(profile):
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(ctypes.c_uint32(KILL_PROCESS)))
    assert profile["defaultAction"] == "SCMP_ACT_ERRNO"
    for rule in profile["syscalls"]:
        action = {"SCMP_ACT_ALLOW": ALLOW, "SCMP_ACT_ERRNO": ERRNO | rule.get("errnoRet", 1)}[rule["action"]]
        given = [(arg["index"], OPERATORS[arg["op"]], arg["value"], arg.get("valueTwo", 0)) for arg in rule.get("args", [])]
        comparisons = (Comparison * len(given))(*given)
        for name in rule["names"]:
            number = library.seccomp_syscall_resolve_name(name.encode())
            assert number != -1, f"there is no system call {name}"
            assert library.seccomp_rule_add_array(context, ctypes.c_uint32(action), number, len(given), comparisons) == 0, name
    assert library.seccomp_load(context) == 0


with open(sys.argv[1]) as file:
    load(json.load(file))
os.execvp(sys.argv[2], sys.argv[2:])
