//! Invalid frames, and a kernel without io_uring.
//!
//! The layout of a frame is defined in `net/src/frame.rs`. It is repeated here on purpose, so that accidental
//! changes of the layout are detected.

use engine_node::width::usize_of;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

const HEADER_BYTES: usize = 32;

/// A valid frame that is about to be damaged.
pub struct Forge {
    frame: Vec<u8>,
}

impl Forge {
    /// Starts from a valid frame.
    pub fn new(frame: &[u8]) -> Forge {
        assert!(frame.len() >= HEADER_BYTES && frame[..2] == *b"RK", "not a frame");
        Forge { frame: frame.to_vec() }
    }

    /// Overwrites a byte.
    pub fn set(mut self, at: usize, byte: u8) -> Forge {
        self.frame[at] = byte;
        self
    }

    /// Flips a bit of the last byte of the body.
    pub fn corrupt_body(mut self) -> Forge {
        *self.frame.last_mut().expect("a frame has a header") ^= 1;
        self
    }

    /// Sets the length of the body in the header.
    pub fn claim_payload(mut self, length: u32) -> Forge {
        self.frame[20..24].copy_from_slice(&length.to_le_bytes());
        self
    }

    /// Replaces the metadata by invalid bytes of the same length.
    pub fn damage_metadata(mut self) -> Forge {
        let length = u32::from_le_bytes(self.frame[16..20].try_into().expect("four bytes"));
        let length = usize_of(length);
        self.frame[HEADER_BYTES..HEADER_BYTES + length].fill(0xA5);
        self
    }

    /// Recalculates both checksums.
    pub fn sealed(mut self) -> Forge {
        let body = crc32c::crc32c(&self.frame[HEADER_BYTES..]);
        self.frame[24..28].copy_from_slice(&body.to_le_bytes());
        let header = crc32c::crc32c(&self.frame[..28]);
        self.frame[28..32].copy_from_slice(&header.to_le_bytes());
        self
    }

    /// Returns the bytes to send.
    pub fn bytes(self) -> Vec<u8> {
        self.frame
    }
}

/// Gives a process this limit on locked memory, also as root.
pub fn limit_locked_memory(command: &mut Command, bytes: u64) {
    const CAP_IPC_LOCK: libc::c_ulong = 14;
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: between fork and exec the closure makes two system calls and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            // This fails for other users than root, who do not have the capability.
            libc::prctl(libc::PR_CAPBSET_DROP, CAP_IPC_LOCK);
            match libc::setrlimit(libc::RLIMIT_MEMLOCK, &limit) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

/// Confines a process as a container does by default: `io_uring_setup` fails with this error, and it may lock 64 KiB.
pub fn confine(command: &mut Command, errno: i32) {
    limit_locked_memory(command, 64 << 10);
    const NUMBER_AT: u32 = 0;
    let narrow = |code: u32| u16::try_from(code).expect("BPF codes have 16 bits");
    let load = |at| libc::sock_filter {
        code: narrow(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS),
        jt: 0,
        jf: 0,
        k: at,
    };
    let unless = |value, skip| {
        let code = narrow(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K);
        libc::sock_filter { code, jt: 0, jf: skip, k: value }
    };
    let end =
        |action| libc::sock_filter { code: narrow(libc::BPF_RET | libc::BPF_K), jt: 0, jf: 0, k: action };
    let setup = u32::try_from(libc::SYS_io_uring_setup).expect("system calls have small numbers");
    let refusal = libc::SECCOMP_RET_ERRNO | u32::try_from(errno).expect("errors are positive");
    let mut filter = [load(NUMBER_AT), unless(setup, 1), end(refusal), end(libc::SECCOMP_RET_ALLOW)];
    let len = u16::try_from(filter.len()).expect("a short program");
    // SAFETY: between fork and exec the closure makes two system calls and allocates nothing; the filter it points to
    // was copied into the closure, and the kernel copies it again.
    unsafe {
        command.pre_exec(move || {
            let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
            if libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) != 0
            {
                return Err(io::Error::last_os_error());
            }
            Ok(())
        });
    }
}
