//! Refuses a CPU that lacks instructions that the program was compiled for. Otherwise the process would die of SIGILL,
//! without a message, whenever it first met one. Common CPU models of virtual machines lack `pclmulqdq`.

/// The features that the compiler may have used: whether it was allowed to, the bit in ECX of CPUID's leaf 1, and the name
/// in `/proc/cpuinfo`. `is_x86_feature_detected!` does not ask the CPU about these.
const FEATURES: [(bool, u32, &str); 9] = [
    (cfg!(target_feature = "sse3"), 0, " pni"),
    (cfg!(target_feature = "pclmulqdq"), 1, " pclmulqdq"),
    (cfg!(target_feature = "ssse3"), 9, " ssse3"),
    (cfg!(target_feature = "fma"), 12, " fma"),
    (cfg!(target_feature = "cmpxchg16b"), 13, " cx16"),
    (cfg!(target_feature = "sse4.1"), 19, " sse4_1"),
    (cfg!(target_feature = "sse4.2"), 20, " sse4_2"),
    (cfg!(target_feature = "popcnt"), 23, " popcnt"),
    (cfg!(target_feature = "avx"), 28, " avx"),
];

/// Ends the process with `exit_code` and advice if the CPU lacks a feature. It is meant to run before all constructors,
/// so it neither allocates nor formats: that code may already use the features.
pub fn require_features(exit_code: u8) {
    let present = std::arch::x86_64::__cpuid(1).ecx;
    let mut is_fit = true;
    for (is_used, bit, name) in &FEATURES {
        if *is_used && present & (1 << bit) == 0 {
            if is_fit {
                say("ringkv: this CPU lacks instructions that this build needs:");
            }
            say(name);
            is_fit = false;
        }
    }
    if !is_fit {
        say(
            "; in a virtual machine, choose the CPU type `host`, or Westmere or newer; otherwise build RingKV with \
             RUSTFLAGS=\"-C target-cpu=x86-64\", which makes checksums slower\n",
        );
        // SAFETY: _exit(2) does not access memory of the process.
        unsafe { libc::_exit(exit_code.into()) };
    }
}

fn say(text: &str) {
    // SAFETY: write(2) reads only the text.
    unsafe { libc::write(libc::STDERR_FILENO, text.as_ptr().cast(), text.len()) };
}
