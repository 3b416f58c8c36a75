//! Reads and prints the value of a secret.
//!
//! Values are arbitrary bytes. Input is normalized only if it is a single line of text, because its line break and
//! encoding were chosen by the editor or shell. Warnings never include the value.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::hidden_input::prompt_single_line;
use mintmark_client::failure::{Exit, Failure, write_error};
use mintmark_client::notice::{is_terminal_control, print_note};
use mintmark_governance::workload_secret::SECRET_VALUE_MAX;
use mintmark_identity::text::decode_text;
use mintmark_proto::code;
use nix::sys::stat::{SFlag, fstat};

/// Maximum input size that can yield a valid value: a UTF-16 line with a byte order mark and CRLF.
const INPUT_BYTES_MAX: usize = 2 * (SECRET_VALUE_MAX + 3);

/// The source of a secret's value.
#[derive(Debug, Args)]
pub struct SecretValueArgs {
    /// Read the value from a file, or - for standard input.
    #[arg(short, long, default_value = "-", value_name = "FILE")]
    file: PathBuf,
    /// Store the input byte for byte, without removing the trailing newline from a single line.
    #[arg(long)]
    raw: bool,
}

impl SecretValueArgs {
    pub fn read(&self, context: &Context) -> Result<Vec<u8>, Failure> {
        let input = self.read_input(context)?;
        let (value, input_warning) = if self.raw {
            (input.clone(), None)
        } else {
            interpret(&input)
        };
        if input.len() > INPUT_BYTES_MAX || value.len() > SECRET_VALUE_MAX {
            let why = format!("it is longer than {SECRET_VALUE_MAX} bytes");
            let next = "keep larger secrets in Vault or OpenBao";
            let failure = unusable().with_exit(Exit::Failure);
            return Err(failure.with_reason(why).with_next_step(next));
        }
        if value.is_empty() {
            let next = "check the file, or the command or variable that provides the value";
            return Err(unusable().with_reason("it is empty").with_next_step(next));
        }
        if let Some(input_warning) = input_warning {
            print_note(&format!(
                "warning: {input_warning}. With --raw, the input is stored unchanged and without this warning"
            ));
        }
        Ok(value)
    }

    fn read_input(&self, context: &Context) -> Result<Vec<u8>, Failure> {
        if self.file == Path::new("-") && io::stdin().is_terminal() {
            let typed = prompt_single_line("Enter the value", SECRET_VALUE_MAX);
            let typed = typed.map_err(|error| unusable().with_cause(&error))?;
            return Ok(typed.as_bytes().to_vec());
        }
        // Limit the read, because an input such as /dev/urandom never ends.
        let mut source = context.open(&self.file)?.take(INPUT_BYTES_MAX as u64 + 1);
        let mut input = Vec::new();
        source.read_to_end(&mut input).map_err(|error| {
            let what = format!("cannot read {}", self.file.display());
            Failure::new(code::FILE_UNREADABLE, what).with_cause(&error)
        })?;
        Ok(input)
    }
}

fn unusable() -> Failure {
    Failure::new(code::SECRET_INVALID, "the value was not stored")
}

/// Returns the value that the user most likely intended, with a warning if the input looks suspicious.
fn interpret(input: &[u8]) -> (Vec<u8>, Option<&'static str>) {
    if let Some(text) = decode_marked_text(input) {
        let line = without_line_break(text.as_bytes());
        // Binary data can start with a UTF-16 byte order mark by chance, but then the rest will not decode to ASCII.
        if is_line(line) && (line.is_ascii() || input.starts_with(b"\xef\xbb\xbf")) {
            let input_warning = "the input starts with a byte order mark; the value is its line of text in UTF-8, without the mark";
            return (line.to_vec(), Some(input_warning));
        }
        let input_warning = "the value starts with a byte order mark, which most programs reject; save the file as plain UTF-8";
        return (input.to_vec(), Some(input_warning));
    }
    let line = without_line_break(input);
    if !is_line(line) {
        return (input.to_vec(), file_content_warning(input));
    }
    let input_warning = match std::str::from_utf8(line) {
        Ok(text) if text.trim() != text => Some("the value starts or ends with whitespace"),
        Err(_) if line.len() < input.len() => {
            Some("the input is not UTF-8; it was read as a line of text, without its line break")
        }
        _ => None,
    };
    (line.to_vec(), input_warning)
}

fn decode_marked_text(input: &[u8]) -> Option<String> {
    let is_marked = matches!(
        input,
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]
    );
    let text = is_marked.then(|| decode_text(input))?;
    Some(text.ok()?.into_owned())
}

fn without_line_break(input: &[u8]) -> &[u8] {
    let line = input.strip_suffix(b"\r\n");
    line.or_else(|| input.strip_suffix(b"\n")).unwrap_or(input)
}

/// Returns true if the input is a single line of UTF-8 or Latin-1 text.
fn is_line(bytes: &[u8]) -> bool {
    let is_text = |c: char| c == '\t' || !c.is_control();
    match std::str::from_utf8(bytes) {
        Ok(text) => text.chars().all(is_text),
        Err(_) => bytes.iter().copied().map(char::from).all(is_text),
    }
}

/// Describes a likely mistake in input that is not a single line.
fn file_content_warning(input: &[u8]) -> Option<&'static str> {
    let lines = input.split(|byte| *byte == b'\n').count();
    let is_ssh_key = input.starts_with(b"-----BEGIN OPENSSH ");
    if is_line(input.trim_ascii()) {
        Some("the value is one line with extra line breaks or a carriage return, which were kept")
    } else if lines == 2 && input.ends_with(b"\n") {
        Some("the value is binary, so its final line break was kept")
    } else if is_ssh_key && (input.contains(&b'\r') || !input.ends_with(b"\n")) {
        Some("OpenSSH rejects a key with CRLF line endings or without a final line break")
    } else {
        None
    }
}

/// Writes the value unchanged to a pipe or file. On a terminal, prints the value only if it is text, and appends a
/// newline.
pub fn print_value(value: &[u8], context: &Context) -> Result<(), Failure> {
    let mut output = io::stdout();
    if !output.is_terminal() {
        let written = output.write_all(value).and_then(|()| output.flush());
        return written.map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::output_closed(),
            _ => write_error(Path::new("standard output"), &error),
        });
    }
    let is_printable = |line: &str| !line.contains(|c| c != '\t' && is_terminal_control(c));
    match std::str::from_utf8(value) {
        Ok(text) if text.lines().all(is_printable) => context.output.print_raw(text),
        _ => {
            let what = "the value is binary, and the output is a terminal";
            Err(Failure::new(code::SECRET_BINARY, what))
        }
    }
}

/// Returns true if standard input is a file or a pipe.
pub fn is_input_redirected() -> bool {
    fstat(io::stdin()).is_ok_and(|status| {
        let kind = SFlag::from_bits_truncate(status.st_mode) & SFlag::S_IFMT;
        kind == SFlag::S_IFREG || kind == SFlag::S_IFIFO
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SSH_KEY: &str = "-----BEGIN OPENSSH KEY-----\nAAAA\n-----END OPENSSH KEY-----\n";

    #[test]
    fn a_single_line_loses_its_line_break_and_encoding() {
        for (input, value, input_warning) in [
            (&b"hunter2"[..], &b"hunter2"[..], None),
            (b"hunter2\n", b"hunter2", None),
            (b"two words\r\n", b"two words", None),
            ("pä€\n".as_bytes(), "pä€".as_bytes(), None),
            (b"hunter2 \n", b"hunter2 ", Some("whitespace")),
            (b"p\xe4ss\n", b"p\xe4ss", Some("not UTF-8")),
            (b"\xef\xbb\xbfpw\r\n", b"pw", Some("byte order mark")),
            (b"\xff\xfep\0w\0\r\0\n\0", b"pw", Some("byte order mark")),
        ] {
            assert_interpreted(input, value, input_warning);
        }
    }

    #[test]
    fn anything_else_is_unchanged() {
        let crlf = SSH_KEY.replace('\n', "\r\n");
        for (input, input_warning) in [
            (SSH_KEY.as_bytes(), None),
            (b"a\r\nb\r\n", None),
            (b"\0\xff\x01", None),
            (b"\xff\xfe\x01", None),
            (b"\0\xff\r\n", Some("binary")),
            (b"\x90\xffab\n", Some("binary")),
            (b"hunter2\n\n", Some("extra line breaks")),
            (b"hunter2\r", Some("carriage return")),
            (crlf.as_bytes(), Some("OpenSSH")),
            (SSH_KEY.trim_end().as_bytes(), Some("OpenSSH")),
            (b"\xef\xbb\xbfa\nb\n", Some("byte order mark")),
            (b"\xff\xfe\x34\x56\x78\x9a", Some("byte order mark")),
        ] {
            assert_interpreted(input, input, input_warning);
        }
    }

    #[track_caller]
    fn assert_interpreted(input: &[u8], value: &[u8], input_warning: Option<&str>) {
        let (found, warning) = interpret(input);
        assert_eq!(found, value, "{input:?}");
        assert_eq!(
            warning.is_some(),
            input_warning.is_some(),
            "{input:?}: {warning:?}"
        );
        let warning = warning.unwrap_or_default();
        assert!(
            warning.contains(input_warning.unwrap_or_default()),
            "{warning}"
        );
    }
}
