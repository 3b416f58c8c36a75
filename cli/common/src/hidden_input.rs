//! Reads terminal input with echo disabled.
//!
//! Echo is always restored, even after Ctrl-C.

use std::io::{self, Read as _};

use mintmark_client::notice::print_note;
use nix::sys::termios::{
    LocalFlags, SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr,
};
use zeroize::Zeroizing;

/// Ctrl-C and Ctrl-D.
const CANCEL_KEYS: [u8; 2] = [3, 4];
/// The bytes that terminals send for backspace.
const BACKSPACE: [u8; 2] = [8, 127];
/// Ctrl-U.
const ERASE_LINE: u8 = 21;
/// Input that arrives within this interval after Enter, in tenths of a second, is treated as part of the same paste.
const PASTE_GAP: u8 = 2;
/// A rejected paste is drained until input has been idle for this many tenths of a second. Otherwise, the shell would
/// execute the remaining input.
const PASTE_END: u8 = 10;

/// Prompts for a line of at most `length_max` bytes.
pub fn prompt_hidden(label: &str, length_max: usize) -> io::Result<Zeroizing<String>> {
    HiddenInput::begin(label)?.line(length_max)
}

/// Like [`prompt_hidden`], but rejects input that is probably unintended: the first line of a multi-line paste, or a
/// line containing control characters from editing keys.
pub fn prompt_single_line(label: &str, length_max: usize) -> io::Result<Zeroizing<String>> {
    let input = HiddenInput::begin(label)?;
    let line = input.line(length_max)?;
    let starts_pem_block = line.starts_with("-----BEGIN ") && !line.contains("-----END ");
    if input.discard_until_pause(PASTE_GAP)? || starts_pem_block {
        input.discard_until_pause(PASTE_END)?;
        return Err(io::Error::other("the input has more than one line"));
    }
    if line.contains(|c: char| c.is_control() && c != '\t') {
        let why = "the input contains a control character, for example from an arrow key";
        return Err(io::Error::other(why));
    }
    Ok(line)
}

/// A guard that disables terminal echo until dropped.
struct HiddenInput(Termios);

impl HiddenInput {
    /// Displays the prompt only after disabling echo, because doing so discards any pending input.
    fn begin(label: &str) -> io::Result<Self> {
        let input = Self(tcgetattr(io::stdin())?);
        input.set_mode(SetArg::TCSAFLUSH, None)?;
        print_note(&format!("{label} (input is hidden):"));
        Ok(input)
    }

    /// Disables echo. If a timeout is given, in tenths of a second, reads return zero bytes when it expires.
    fn set_mode(&self, when: SetArg, timeout: Option<u8>) -> io::Result<()> {
        let mut quiet = self.0.clone();
        // Receive Ctrl-C as a character, so that the terminal can be restored.
        let shown = LocalFlags::ECHO | LocalFlags::ICANON | LocalFlags::ISIG;
        quiet.local_flags.remove(shown);
        quiet.control_chars[SpecialCharacterIndices::VMIN as usize] = timeout.is_none().into();
        quiet.control_chars[SpecialCharacterIndices::VTIME as usize] = timeout.unwrap_or(0);
        Ok(tcsetattr(io::stdin(), when, &quiet)?)
    }

    fn line(&self, length_max: usize) -> io::Result<Zeroizing<String>> {
        let mut line = Zeroizing::new(Vec::with_capacity(length_max));
        loop {
            match next_byte()?.ok_or(io::ErrorKind::UnexpectedEof)? {
                b'\n' | b'\r' => break,
                ERASE_LINE => line.clear(),
                byte if BACKSPACE.contains(&byte) => {
                    // Remove a whole UTF-8 character: continuation bytes start with the bits 10.
                    while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
                }
                _ if line.len() == length_max => {
                    self.discard_until_pause(PASTE_END)?;
                    let why = format!("the input is longer than {length_max} bytes");
                    return Err(io::Error::other(why));
                }
                byte => line.push(byte),
            }
        }
        let Ok(text) = std::str::from_utf8(&line) else {
            self.discard_until_pause(PASTE_END)?;
            return Err(io::Error::other("the input is not valid UTF-8"));
        };
        Ok(Zeroizing::new(text.to_owned()))
    }

    /// Discards input until it pauses. Returns true if it contained any non-whitespace characters.
    fn discard_until_pause(&self, tenths: u8) -> io::Result<bool> {
        self.set_mode(SetArg::TCSANOW, Some(tenths))?;
        let mut has_text = false;
        while let Some(byte) = next_byte()? {
            has_text |= !byte.is_ascii_whitespace();
        }
        Ok(has_text)
    }
}

fn next_byte() -> io::Result<Option<u8>> {
    match io::stdin().lock().bytes().next().transpose()? {
        Some(byte) if CANCEL_KEYS.contains(&byte) => Err(io::ErrorKind::Interrupted.into()),
        byte => Ok(byte),
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        // If the terminal has been closed, there is nowhere to report the error.
        let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &self.0);
    }
}
