//! Catches signals along with their sender, which Tokio does not report. The sender decides whether the command has
//! already received the signal too.

#![expect(
    unsafe_code,
    reason = "signal handlers and real-time signals have no safe interface"
)]

use std::ffi::c_void;
use std::io;
use std::os::fd::IntoRawFd as _;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use nix::errno::Errno;
use nix::libc::{self, c_int};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getpgid, getpgrp, getpid};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

/// Signals that cannot be caught, or that report a fault of this process.
const NOT_CAUGHT: [c_int; 8] = [
    libc::SIGKILL,
    libc::SIGSTOP,
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGILL,
    libc::SIGFPE,
    libc::SIGTRAP,
    libc::SIGSYS,
];
/// Signals that a terminal sends to a whole process group.
const TERMINAL_SIGNALS: [c_int; 6] = [
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGWINCH,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
];
/// The sender of a signal that the kernel generated.
const KERNEL: libc::pid_t = -1;
/// The sender of a signal that arrived before the command was started, and that only this process can have received.
const EARLY: libc::pid_t = -2;

/// The pipe to which the handler writes. It is never closed, because a handler may be running on another thread.
static PIPE: AtomicI32 = AtomicI32::new(-1);
static HAS_COMMAND: AtomicBool = AtomicBool::new(false);

/// Returns all signal numbers, including those of real-time signals.
pub fn all_signals() -> impl Iterator<Item = c_int> {
    #[cfg(target_os = "linux")]
    let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
    #[cfg(not(target_os = "linux"))]
    let real_time = std::iter::empty();
    (1..32).chain(real_time)
}

/// Sets `SIG_DFL`, `SIG_IGN` or [`handler`], and returns the previous action if the signal has one.
pub(super) fn set_action(signal: c_int, handler: libc::sighandler_t) -> Option<libc::sigaction> {
    // SAFETY: an all-zero `sigaction` is valid, and each of the three actions is async-signal-safe.
    unsafe {
        let (mut action, mut previous): (libc::sigaction, libc::sigaction) = std::mem::zeroed();
        action.sa_sigaction = handler;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        (libc::sigaction(signal, &raw const action, &raw mut previous) == 0).then_some(previous)
    }
}

fn restore_action(signal: c_int, previous: &libc::sigaction) {
    // SAFETY: the action was installed before.
    unsafe { libc::sigaction(signal, previous, std::ptr::null_mut()) };
}

extern "C" fn handler(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    let errno = Errno::last_raw();
    // SAFETY: the kernel passes a valid `siginfo_t`, and `write` is async-signal-safe. A write this short is atomic,
    // and fails instead of blocking if the pipe is full.
    unsafe {
        #[cfg(target_os = "linux")]
        let is_from_kernel = (*info).si_code == libc::SI_KERNEL;
        #[cfg(not(target_os = "linux"))]
        let is_from_kernel = false;
        let sender = match is_from_kernel {
            true if HAS_COMMAND.load(Ordering::Acquire) => KERNEL,
            true => EARLY,
            false => (*info).si_pid(),
        };
        let message = [signal.to_be_bytes(), sender.to_be_bytes()];
        let pipe = PIPE.load(Ordering::Acquire);
        libc::write(pipe, message.as_ptr().cast(), size_of_val(&message));
    }
    Errno::set_raw(errno);
}

/// Performs the default action of a signal. Returns if that does not end the process, as in process 1.
pub fn raise_default(signal: c_int) {
    let previous = set_action(signal, libc::SIG_DFL);
    let mask = SigSet::thread_get_mask();
    let _ = SigSet::empty().thread_set_mask();
    // SAFETY: no handler runs.
    unsafe { libc::raise(signal) };
    let _ = mask.and_then(|mask| mask.thread_set_mask());
    if let Some(previous) = previous {
        restore_action(signal, &previous);
    }
}

/// A signal that this process received.
#[derive(Debug, Clone, Copy)]
pub struct Received {
    pub signal: c_int,
    sender: libc::pid_t,
}

impl Received {
    /// Sends the signal to the command, unless the command has received it too or is not its target.
    pub fn forward_to(self, command: Pid) {
        // This process sends itself `SIGPIPE` when a connection breaks, and the command may signal its own group.
        let is_internal = [getpid().as_raw(), command.as_raw()].contains(&self.sender);
        let has_it = self.is_for_group() && getpgid(Some(command)) == Ok(getpgrp());
        if !is_internal && !has_it {
            // SAFETY: this only sends a signal. The ID is not reused before the command is reaped.
            unsafe { libc::kill(command.as_raw(), self.signal) };
        }
    }

    #[cfg(target_os = "linux")]
    fn is_for_group(self) -> bool {
        // When a terminal closes, the session leader is signalled alone, and the group once the leader has exited.
        let is_hangup = [libc::SIGHUP, libc::SIGCONT].contains(&self.signal);
        self.sender == KERNEL
            && (TERMINAL_SIGNALS.contains(&self.signal)
                || (is_hangup && nix::unistd::getsid(None) != Ok(getpid())))
    }

    /// macOS does not mark a terminal's signals, so assume that a foreground job gets them from there.
    #[cfg(not(target_os = "linux"))]
    #[expect(
        clippy::disallowed_methods,
        reason = "the terminal is not a file of the host"
    )]
    fn is_for_group(self) -> bool {
        let is_ours = |terminal| nix::unistd::tcgetpgrp(terminal) == Ok(getpgrp());
        TERMINAL_SIGNALS.contains(&self.signal)
            && std::fs::File::open("/dev/tty").is_ok_and(is_ours)
    }
}

/// Catches every signal until it is dropped, including ignored ones: the command may install a handler for those.
pub struct CaughtSignals {
    pipe: pipe::Receiver,
    previous: Vec<(c_int, libc::sigaction)>,
}

impl CaughtSignals {
    pub fn start() -> io::Result<Self> {
        let (sender, pipe) = pipe::pipe()?;
        let sender = sender.into_nonblocking_fd()?;
        PIPE.store(sender.into_raw_fd(), Ordering::Release);
        let caught = all_signals().filter(|signal| !NOT_CAUGHT.contains(signal));
        let handler = handler as *const () as libc::sighandler_t;
        let previous = caught.filter_map(|signal| Some((signal, set_action(signal, handler)?)));
        let previous = previous.collect();
        // The inherited mask is meant for the command. Blocking `SIGTTOU` lets this thread print warnings from a
        // background job; the runtime's other threads still receive it.
        SigSet::from(Signal::SIGTTOU).thread_set_mask()?;
        Ok(Self { pipe, previous })
    }

    /// Notes that the command exists, and receives the terminal's signals from now on.
    pub fn command_started(&self) {
        HAS_COMMAND.store(true, Ordering::Release);
    }

    pub async fn next(&mut self) -> io::Result<Received> {
        let signal = self.pipe.read_i32().await?;
        let sender = self.pipe.read_i32().await?;
        Ok(Received { signal, sender })
    }
}

impl Drop for CaughtSignals {
    fn drop(&mut self) {
        for (signal, previous) in &self.previous {
            restore_action(*signal, previous);
        }
    }
}
