//! Enables packed relocations (`DT_RELR`) if the C library supports them.
//!
//! The loader reads the entire relocation table on every start. Without packing, the table adds 2 to 4 MiB to each
//! process.

#![expect(
    clippy::disallowed_methods,
    reason = "Cargo talks to build scripts through the environment"
)]

use std::{env::var, process::Command};

/// The earliest glibc version that supports packed relocations.
const GLIBC_MIN: (u32, u32) = (2, 36);

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The target's C library cannot be determined when cross-compiling.
    let is_native = var("HOST") == var("TARGET");
    if is_native && glibc_version().is_some_and(|version| version >= GLIBC_MIN) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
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
