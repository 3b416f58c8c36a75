//! What a process costs: CPU time and memory, as the kernel counts them.

use std::time::Duration;

pub use chaos_tests::real_processes::daemon::open_descriptors;
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

/// CPU time of a process so far, in nanoseconds, including threads that have ended.
pub fn cpu_time(pid: u32) -> Duration {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.cast_signed()));
    clock
        .and_then(clock_gettime)
        .expect("the process runs")
        .into()
}

/// The resident memory that no file backs, in MiB.
pub fn private_mib(pid: u32) -> f64 {
    read_mib(&format!("/proc/{pid}/status"), "RssAnon:")
}

/// Resident memory of a process, in MiB; 0 if it has exited but is not reaped yet.
pub fn resident_mib(pid: u32) -> f64 {
    read_mib(&format!("/proc/{pid}/status"), "VmRSS:")
}

/// Memory that new processes can use without swapping, in MiB.
pub fn available_mib() -> f64 {
    read_mib("/proc/meminfo", "MemAvailable:")
}

fn read_mib(path: &str, field: &str) -> f64 {
    let text = std::fs::read_to_string(path).expect(path);
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or(0.0) / 1024.0
}

/// Bytes that a process has caused to be written to storage. Only root can read this for a daemon that is not dumpable.
pub fn written_bytes(pid: u32) -> Option<f64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes:"));
    line?.trim().parse().ok()
}
