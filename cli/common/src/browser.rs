//! Launches the user's browser.

use std::process::Stdio;

/// Opens a URL in the browser. Returns false if `xdg-open` cannot be started.
pub fn open(url: &str) -> bool {
    let mut browser = tokio::process::Command::new("xdg-open");
    browser.arg(url).stdin(Stdio::null()).stdout(Stdio::null());
    browser.stderr(Stdio::null()).spawn().is_ok()
}
