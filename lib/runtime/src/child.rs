//! Runs a short task in a child process.
//!
//! The child inherits no files or environment variables, is killed on timeout, and has its output capped, so it cannot
//! harm the parent. The child limits its own memory with [`crate::hardening::limit_memory_and_cpu`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

/// Maximum output in bytes.
const ANSWER_MAX: u64 = 4 * 1024 * 1024;

/// Runs a program with the given standard input, and returns its standard output.
///
/// # Errors
/// Fails if the program cannot be started, exits unsuccessfully, or exceeds `timeout`.
pub async fn run_with_input(
    program: &Path,
    arguments: &[&str],
    stdin_bytes: &[u8],
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    run_with_environment(program, arguments, &BTreeMap::new(), stdin_bytes, timeout).await
}

/// Like [`run_with_input`], for a program that needs environment variables.
///
/// # Errors
/// As for [`run_with_input`].
pub fn run_with_environment<'a>(
    program: &'a Path,
    arguments: &'a [&'a str],
    variables: &'a BTreeMap<String, String>,
    stdin_bytes: &'a [u8],
    timeout: Duration,
) -> BoxFuture<'a, io::Result<Vec<u8>>> {
    Box::pin(async move {
        let mut command = Command::new(program);
        command.args(arguments).env_clear().kill_on_drop(true);
        command.envs(variables);
        // Otherwise mimalloc reserves a gigabyte at startup, which the child could fill without hitting its limit.
        command.env("MIMALLOC_ARENA_RESERVE", "0");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::null()).spawn()?;
        let answered = async {
            let (input, output) = (child.stdin.take(), child.stdout.take());
            if let Some(mut input) = input {
                input.write_all(stdin_bytes).await?;
            }
            let mut answer = Vec::new();
            if let Some(output) = output {
                output.take(ANSWER_MAX).read_to_end(&mut answer).await?;
            }
            let status = child.wait().await?;
            match status.success() {
                true => Ok(answer),
                false => Err(io::Error::other(format!("it failed with {status}"))),
            }
        };
        let answered = tokio::time::timeout(timeout, answered).await;
        answered.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    async fn ask(script: &str, limit: Duration) -> io::Result<Vec<u8>> {
        run_with_input(Path::new("/bin/sh"), &["-c", script], b"question", limit).await
    }

    #[tokio::test]
    async fn a_child_answers_once_and_in_time() {
        let long = Duration::from_secs(60);
        let answer = ask("cat; echo \" $HOME\"", long).await.unwrap();
        assert_eq!(answer, b"question \n", "it has no variables");
        let failed = ask("cat; exit 3", long).await.unwrap_err().to_string();
        assert!(failed.contains("exit status: 3"), "{failed}");
        let late = ask("exec sleep 60", Duration::from_millis(50)).await;
        assert_eq!(late.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let missing = run_with_input(Path::new("/no/such"), &[], b"", long).await;
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
