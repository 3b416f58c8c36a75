//! A child process that logs to a file, can be restarted, and is killed on drop.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

#[derive(Debug)]
pub struct Daemon {
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Writes `config` into `directory`, and runs `binary` with its path as the last argument.
    pub fn start(
        binary: &Path,
        arguments: &[&str],
        directory: &Path,
        config: &str,
    ) -> Result<Self> {
        std::fs::create_dir_all(directory)?;
        let (config_path, log) = (directory.join("config.toml"), directory.join("output.log"));
        std::fs::write(&config_path, config)?;
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(binary);
        command.args(arguments).arg(config_path);
        command.stdin(Stdio::null());
        command.stdout(output.try_clone()?).stderr(output);
        let child = command.spawn();
        Ok(Self {
            child: child.with_context(|| format!("cannot run {}", binary.display()))?,
            command,
            log,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// The last lines of the log, for error messages.
    pub fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}
