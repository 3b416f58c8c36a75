//! The system calls and limits that differ between Linux and macOS. The rest of this crate is platform-independent.
//!
//! Only the client runs on macOS. Functions that only the daemons need return `Unsupported` if macOS lacks the feature.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;

#[cfg(target_os = "linux")]
pub use self::linux::*;
#[cfg(target_os = "macos")]
pub use self::macos::*;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Mintmark builds on Linux, and its client also on macOS");
