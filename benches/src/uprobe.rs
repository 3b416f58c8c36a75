//! Counts function calls in an unmodified binary with the kernel's uprobes. Requires root, binutils and a symbol table.
//!
//! A probe covers every process that runs the file, so callers probe a private copy. It is removed when its counter is dropped.

use std::ffi::CString;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::FromRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;

/// The demangled names and file offsets of a binary's functions.
pub struct Symbols(Vec<(String, u64)>);

impl Symbols {
    pub fn read(binary: &Path) -> Result<Self> {
        let sections = binutils("objdump", "--section-headers", binary)?;
        let text = sections.lines().find(|line| line.contains(" .text "));
        let columns = Vec::from_iter(text.context("no .text section")?.split_whitespace());
        let shift = u64::from_str_radix(columns[3], 16)? - u64::from_str_radix(columns[5], 16)?;
        let parse = |line: &str| {
            let (address, name) = line.split_once(" T ").or_else(|| line.split_once(" t "))?;
            let offset = u64::from_str_radix(address, 16).ok()?.checked_sub(shift)?;
            // Only one of Rust's two mangling schemes writes `<Type>::method`.
            Some((name.replace(['<', '>'], ""), offset))
        };
        let listed = binutils("nm", "--demangle", binary)?;
        Ok(Self(listed.lines().filter_map(parse).collect()))
    }

    fn offsets(&self, suffix: &str) -> Result<Vec<u64>> {
        let matching = self.0.iter().filter(|(name, _)| name.ends_with(suffix));
        let offsets = Vec::from_iter(matching.map(|(_, offset)| *offset));
        ensure!(
            !offsets.is_empty(),
            "the binary has no function `{suffix}`: use a debug build, or update the name"
        );
        Ok(offsets)
    }
}

fn binutils(program: &str, flag: &str, binary: &Path) -> Result<String> {
    let output = Command::new(program).arg(flag).arg(binary).output();
    let output = output.with_context(|| format!("cannot run {program}: install binutils"))?;
    ensure!(output.status.success(), "{program} failed: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// One perf event for each function and CPU.
pub struct CallCounter(Vec<File>);

impl CallCounter {
    /// Counts the calls of all functions whose names end with one of the suffixes.
    pub fn attach(binary: &Path, symbols: &Symbols, suffixes: &[&str]) -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let cpu = |line: &str| line.strip_prefix("cpu")?.split(' ').next()?.parse().ok();
        let mut events = Vec::new();
        for suffix in suffixes {
            for offset in symbols.offsets(suffix)? {
                for cpu in stat.lines().filter_map(cpu) {
                    let event = open_event(binary, offset, cpu);
                    events.push(event.context("cannot attach a uprobe: run as root, on a kernel with CONFIG_UPROBE_EVENTS")?);
                }
            }
        }
        Ok(Self(events))
    }

    pub fn calls(&self) -> u64 {
        let read = |mut event: &File| {
            let mut count = [0; 8];
            event.read_exact(&mut count).expect("the event is open");
            u64::from_ne_bytes(count)
        };
        self.0.iter().map(read).sum()
    }
}

/// `perf_event_attr` in its second version, which every later kernel accepts.
#[repr(C)]
struct EventAttributes {
    source: u32,
    size: u32,
    defaults: [u64; 6],
    uprobe_path: u64,
    probe_offset: u64,
}

#[expect(unsafe_code, reason = "neither libc nor nix wraps perf_event_open")]
fn open_event(binary: &Path, offset: u64, cpu: i32) -> Result<File> {
    let source = std::fs::read_to_string("/sys/bus/event_source/devices/uprobe/type")?;
    let path = CString::new(binary.as_os_str().as_bytes())?;
    let mut attributes = EventAttributes {
        source: source.trim().parse()?,
        size: size_of::<EventAttributes>() as u32,
        defaults: [0; 6],
        uprobe_path: path.as_ptr() as u64,
        probe_offset: offset,
    };
    let (any_process, no_group) = (-1_i32, -1_i32);
    // SAFETY: `attributes` has the size that it states, and both it and `path` outlive the call.
    let descriptor = unsafe {
        libc::syscall(
            libc::SYS_perf_event_open,
            &raw mut attributes,
            any_process,
            cpu,
            no_group,
            PERF_FLAG_FD_CLOEXEC,
        )
    };
    ensure!(descriptor >= 0, std::io::Error::last_os_error());
    // SAFETY: The descriptor is new, so nothing else owns it.
    Ok(unsafe { File::from_raw_fd(descriptor as i32) })
}
