//! Reads terminal input with echo disabled.
//!
//! Echo is always restored, even after Ctrl-C.

use std::io::{self, Read as _};

use mintmark_client::notice::print_note;
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

/// Ctrl-C and Ctrl-D.
const CANCEL_KEYS: [u8; 2] = [3, 4];
/// The bytes that terminals send for backspace.
const BACKSPACE: [u8; 2] = [8, 127];

/// Prompts for a line of at most `length_max` bytes.
pub fn prompt_hidden(label: &str, length_max: usize) -> io::Result<Zeroizing<String>> {
    print_note(&format!("{label}, which is not shown:"));
    HiddenInput::begin()?.line(length_max)
}

/// A guard that disables terminal echo until dropped.
struct HiddenInput(nix::sys::termios::Termios);

impl HiddenInput {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut quiet = before.clone();
        // Receive Ctrl-C as a character, so that the terminal can be restored.
        let shown = LocalFlags::ECHO | LocalFlags::ICANON | LocalFlags::ISIG;
        quiet.local_flags.remove(shown);
        tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &quiet)?;
        Ok(Self(before))
    }

    fn line(&self, length_max: usize) -> io::Result<Zeroizing<String>> {
        let mut line = Zeroizing::new(Vec::with_capacity(length_max));
        for byte in io::stdin().lock().bytes() {
            match byte? {
                b'\n' | b'\r' => break,
                byte if CANCEL_KEYS.contains(&byte) => {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                byte if BACKSPACE.contains(&byte) => {
                    // Remove a whole UTF-8 character: continuation bytes start with the bits 10.
                    while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
                }
                _ if line.len() == length_max => return Err(io::ErrorKind::FileTooLarge.into()),
                byte => line.push(byte),
            }
        }
        let text = std::str::from_utf8(&line);
        let text = text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Zeroizing::new(text.to_owned()))
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        // If the terminal is gone, the error cannot be reported.
        let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &self.0);
    }
}
