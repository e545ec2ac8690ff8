"""Executes its arguments under a seccomp filter that refuses anonymous executable mappings with EACCES."""

import ctypes
import errno
import mmap
import os
import struct
import sys

LOAD, JUMP_IF_EQUAL, JUMP_IF_SET, RETURN = 0x20, 0x15, 0x45, 0x06
NUMBER, PROTECTION, FLAGS = 0, 32, 40  # offsets in `struct seccomp_data`
SYS_MMAP = 9
ALLOW, ERRNO = 0x7FFF0000, 0x50000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

# The code, the numbers of instructions to skip if true and if false, and the operand.
FILTER = [
    (LOAD, 0, 0, NUMBER),
    (JUMP_IF_EQUAL, 0, 5, SYS_MMAP),
    (LOAD, 0, 0, PROTECTION),
    (JUMP_IF_SET, 0, 3, mmap.PROT_EXEC),
    (LOAD, 0, 0, FLAGS),
    (JUMP_IF_SET, 0, 1, mmap.MAP_ANONYMOUS),
    (RETURN, 0, 0, ERRNO | errno.EACCES),
    (RETURN, 0, 0, ALLOW),
]

instructions = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in FILTER))
program = struct.pack("HP", len(FILTER), ctypes.addressof(instructions))

prctl = ctypes.CDLL(None).prctl
assert prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0) == 0
os.execv(sys.argv[1], sys.argv[1:])
