//! The signal dispositions, signal mask and closed standard streams that this process inherited.
//!
//! Before `main`, Rust's runtime ignores `SIGPIPE` and opens `/dev/null` for closed streams. The original state is
//! therefore recorded by a constructor, which the C runtime calls first.

#![expect(
    unsafe_code,
    reason = "constructors, `pre_exec` and real-time signals have no safe interface"
)]

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;

use nix::libc::{self, c_int};
use nix::sys::signal::SigSet;

use super::signals::{all_signals, set_action};

struct Inherited {
    /// Bit `n` is set if signal `n` was ignored.
    ignored: u128,
    blocked: SigSet,
    is_closed: [bool; 3],
}

static INHERITED: OnceLock<Inherited> = OnceLock::new();

#[used]
#[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_os = "macos"), unsafe(link_section = ".init_array"))]
static CONSTRUCTOR: extern "C" fn() = record;

extern "C" fn record() {
    let ignored = all_signals().filter(|signal| {
        // SAFETY: an all-zero `sigaction` is valid, and without a new action the call only fills it in.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(*signal, std::ptr::null(), &raw mut action);
            action.sa_sigaction == libc::SIG_IGN
        }
    });
    let _ = INHERITED.set(Inherited {
        ignored: ignored.fold(0, |bits, signal| bits | (1 << signal)),
        blocked: SigSet::thread_get_mask().unwrap_or_else(|_| SigSet::empty()),
        // SAFETY: `F_GETFD` has no effect, and fails for a closed descriptor.
        is_closed: [0, 1, 2].map(|stream| unsafe { libc::fcntl(stream, libc::F_GETFD) } == -1),
    });
}

/// Returns true if the signal was ignored when this process started, as `SIGHUP` is under `nohup`.
pub fn was_ignored(signal: c_int) -> bool {
    let inherited = INHERITED.get();
    inherited.is_some_and(|inherited| inherited.ignored & (1 << signal) != 0)
}

/// Configures the command to start with the state that this process inherited.
pub fn pass_on(command: &mut Command) {
    // SAFETY: `restore` does not allocate or lock, and makes only async-signal-safe calls.
    unsafe { command.pre_exec(restore) };
}

/// Makes Linux kill the command if this process is killed, because `SIGKILL` cannot be forwarded. The command must be
/// spawned by the main thread: the kernel watches the thread, not the process.
#[cfg(target_os = "linux")]
pub fn kill_with_parent(command: &mut Command) {
    use nix::sys::{prctl::set_pdeathsig, signal::Signal};

    let request = || Ok(set_pdeathsig(Signal::SIGKILL)?);
    // SAFETY: this is a single system call.
    unsafe { command.pre_exec(request) };
}

fn restore() -> io::Result<()> {
    let Some(inherited) = INHERITED.get() else {
        return Ok(());
    };
    for signal in all_signals() {
        let action = match was_ignored(signal) {
            true => libc::SIG_IGN,
            false => libc::SIG_DFL,
        };
        set_action(signal, action);
    }
    for (stream, _) in (0..).zip(inherited.is_closed).filter(|(_, closed)| *closed) {
        // SAFETY: the descriptor stays valid until `exec` succeeds.
        unsafe { libc::fcntl(stream, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    Ok(inherited.blocked.thread_set_mask()?)
}
