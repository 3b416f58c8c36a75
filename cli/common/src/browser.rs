//! Launches the user's browser.

use std::process::Stdio;

use mintmark_runtime::platform::URL_OPENER;

/// Opens a URL in the browser. Returns false if no program for opening URLs is available.
pub fn open(url: &str) -> bool {
    let mut browser = tokio::process::Command::new(URL_OPENER);
    browser.arg(url).stdin(Stdio::null()).stdout(Stdio::null());
    browser.stderr(Stdio::null()).spawn().is_ok()
}
