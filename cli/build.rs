//! Enables two linker features where the toolchain supports them.
//!
//! - Packed relocations (`DT_RELR`). The loader reads the entire relocation table on every start. Without packing, the
//!   table adds 2 to 4 MiB to each process.
//! - Identical code folding. Crates that do not depend on each other each compile the generic functions that they use.

#![expect(
    clippy::disallowed_methods,
    reason = "Cargo talks to build scripts through the environment"
)]

use std::env::var;
use std::process::Command;

/// The earliest glibc version that supports packed relocations.
const GLIBC_MIN: (u32, u32) = (2, 36);

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The target's C library cannot be determined when cross-compiling.
    let is_native = var("HOST") == var("TARGET");
    if is_native && glibc_version().is_some_and(|version| version >= GLIBC_MIN) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    if var("PROFILE").is_ok_and(|profile| profile == "release") {
        // The second spelling is for a linker that is called without a C compiler.
        let mut spellings = ["-Wl,--icf=all", "--icf=all"].into_iter();
        if let Some(flag) = spellings.find(|flag| links_with(flag) == Some(true)) {
            println!("cargo::rustc-link-arg-bins={flag}");
        }
    }
}

/// Links an empty program in the same way as the binary. GNU ld and Apple's linker reject flags that LLD accepts.
fn links_with(flag: &str) -> Option<bool> {
    let directory = var("OUT_DIR").ok()?;
    let source = format!("{directory}/probe.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let flags = var("CARGO_ENCODED_RUSTFLAGS").ok()?;
    let output = Command::new(var("RUSTC").ok()?)
        .args([&source, "--out-dir", &directory])
        .args(["--target", &var("TARGET").ok()?])
        .args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(flags.split_terminator('\x1f'))
        .arg(format!("-Clink-arg={flag}"))
        .output()
        .ok()?;
    Some(output.status.success())
}

fn glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf")
        .arg("GNU_LIBC_VERSION")
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
