//! Explains why a command could not be started.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::Path;

use mintmark_cli_common::output::print_error;
use mintmark_client::failure::Failure;
use mintmark_client::shell::quote;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;

/// Maximum length of a shebang line that Linux reads.
const SCRIPT_LINE_MAX: u64 = 256;
const EXIT_NOT_EXECUTABLE: u8 = 126;

/// Prints the error and returns the same exit code as a shell or `env`.
pub fn report(program: &OsStr, error: &io::Error, disk: &dyn Disk) -> u8 {
    let program = program.to_string_lossy();
    let failure = Failure::new(code::EXEC_FAILED, format!("cannot run `{program}`"))
        .with_cause(error)
        .with_next_step(advice(&program, error.kind(), disk));
    print_error(&failure.to_string());
    match error.kind() {
        ErrorKind::NotFound => code::EXEC_FAILED.exit_status(),
        _ => EXIT_NOT_EXECUTABLE,
    }
}

fn advice(program: &str, kind: ErrorKind, disk: &dyn Disk) -> String {
    use ErrorKind::{ArgumentListTooLong, NotFound, PermissionDenied};
    let has_path = program.contains('/');
    if has_path
        && kind != PermissionDenied
        && let Some(fault) = script_fault(program, disk)
    {
        return fault;
    }
    match (kind, has_path) {
        (NotFound, _) if program.contains(' ') && !disk.is_file(Path::new(program)) => {
            format!("remove the quotation marks around the command: {program}")
        }
        (ArgumentListTooLong, _) => {
            "shorten the arguments and variables; pass large secrets with --secret-file".to_owned()
        }
        (PermissionDenied, true) if Path::new(program).is_dir() => {
            "it is a directory: specify a program instead".to_owned()
        }
        (PermissionDenied, true) => format!("chmod +x {}", quote(program)),
        (NotFound, true) => {
            "check the path. If it is correct, the interpreter in the first line of the script does not exist"
                .to_owned()
        }
        (NotFound | PermissionDenied, false) => {
            format!("install it, or specify its path, such as ./{program}")
        }
        _ => "if it is a script, start it with a line such as #!/bin/sh".to_owned(),
    }
}

/// Diagnoses a shebang line that looks correct in an editor but that Linux rejects.
fn script_fault(program: &str, disk: &dyn Disk) -> Option<String> {
    let start = disk
        .read_from(Path::new(program), 0, SCRIPT_LINE_MAX)
        .ok()?;
    if [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\xfe\xff"]
        .iter()
        .any(|mark| start.starts_with(mark))
    {
        let what = "the script begins with a byte order mark: save it as UTF-8 without one (BOM)";
        return Some(what.to_owned());
    }
    let line = start.split(|byte| *byte == b'\n').next()?;
    (line.starts_with(b"#!") && line.ends_with(b"\r")).then(|| {
        let program = quote(program);
        format!("the script has Windows line endings: sed -i 's/\\r$//' {program}")
    })
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::disk::OsDisk;

    use super::*;

    #[test]
    fn a_command_that_cannot_be_run_gets_the_advice_that_makes_it_run() {
        use ErrorKind::{ExecutableFileBusy, NotFound, PermissionDenied};
        for (program, kind, says) in [
            (
                "./run-tests.sh",
                PermissionDenied,
                "chmod +x ./run-tests.sh",
            ),
            ("run-tests.sh", NotFound, "./run-tests.sh"),
            ("./run-tests.sh", NotFound, "check the path"),
            ("./run-tests.sh", ExecutableFileBusy, "#!/bin/sh"),
            ("/", PermissionDenied, "is a directory"),
            ("make test", NotFound, "around the command: make test"),
        ] {
            let advice = advice(program, kind, &OsDisk);
            assert!(advice.contains(says), "{advice}");
        }
    }

    #[test]
    fn a_script_as_windows_saves_it_is_told_from_one_without_interpreter() {
        let folder = tempfile::tempdir().unwrap();
        let script = folder.path().join("my script.sh");
        for (text, says) in [
            ("#!/bin/sh\r\ntrue\r\n", "Windows line endings: sed -i"),
            ("\u{feff}#!/bin/sh\ntrue\n", "byte order mark"),
            ("#!/no/such\ntrue\n", "check the path"),
        ] {
            OsDisk
                .write_atomic(&script, text.as_bytes(), 0o700)
                .unwrap();
            let kind = ErrorKind::NotFound;
            let advice = advice(script.to_str().unwrap(), kind, &OsDisk);
            assert!(advice.contains(says), "{advice}");
        }
    }
}
