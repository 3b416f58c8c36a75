//! Enables identical code folding where the linker supports it. Crates that do not depend on each other each compile
//! the generic functions that they use.
//!
//! Do not enable packed relocations: the binary would need glibc 2.36, which RHEL 9 and Ubuntu 22.04 lack.

#![expect(
    clippy::disallowed_methods,
    reason = "Cargo talks to build scripts through the environment"
)]

use std::env::var;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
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
