//! Determines from a daemon's log why it exited.

use std::path::Path;

use mintmark_proto::code::Code;
use mintmark_runtime::disk::Disk;

/// Number of trailing log lines to search for an error.
const LAST_LINES: usize = 12;

/// Returns the daemon's final error, falling back to the last lines of its log.
pub fn read_exit_message(log: &Path, disk: &dyn Disk) -> String {
    let log = disk.read(log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    let last = lines.get(lines.len().saturating_sub(LAST_LINES)..);
    let last = last.unwrap_or_default();
    let error = last.iter().rposition(|line| line.starts_with("error["));
    last.get(error.unwrap_or(0)..)
        .unwrap_or_default()
        .join("\n")
}

/// Returns the code of the error that an exit message starts with.
pub fn final_error_code(exit_message: &str) -> Option<Code> {
    Code::parse(exit_message.strip_prefix("error[")?.split_once(']')?.0)
}
