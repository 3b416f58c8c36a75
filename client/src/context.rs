//! A client's host and connection settings, and file helpers that report errors as a [`Failure`].

use std::borrow::Cow;
use std::io::{BufReader, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::text;
use mintmark_proto::code;
use mintmark_runtime::disk::{FileOwner, MODE_SECRET};
use mintmark_runtime::host::Host;

use crate::connect::ConnectArgs;
use crate::failure::{Failure, write_error};

/// The environment in which a client runs.
#[derive(Clone)]
pub struct ClientContext {
    pub host: Host,
    /// Flags for connecting to the server and the agent.
    pub args: ConnectArgs,
}

impl ClientContext {
    /// Returns the current time, for displaying ages and expiries.
    pub fn now(&self) -> Timestamp {
        self.host.clock.now()
    }

    /// Returns the host name, unless it is empty or `localhost`.
    pub fn machine_name(&self) -> Option<String> {
        self.host.machine_name()
    }

    /// Reads a file, or standard input for `-`.
    pub fn read(&self, path: &Path) -> Result<Vec<u8>, Failure> {
        if path.as_os_str() != "-" {
            return self.host.disk.read(path).map_err(|e| unreadable(path, &e));
        }
        let mut bytes = Vec::new();
        let read = std::io::stdin().lock().read_to_end(&mut bytes);
        read.map_err(|e| unreadable(path, &e))?;
        Ok(bytes)
    }

    /// Opens a file, or standard input for `-`, for streaming.
    pub fn open(&self, path: &Path) -> Result<BufReader<Box<dyn Read + Send>>, Failure> {
        let input: Box<dyn Read + Send> = if path.as_os_str() == "-" {
            Box::new(std::io::stdin())
        } else {
            let opened = self.host.disk.open_read(path);
            opened.map_err(|e| unreadable(path, &e))?
        };
        Ok(BufReader::new(input))
    }

    /// Reads a file, or standard input for `-`, as text.
    pub fn read_text(&self, path: &Path) -> Result<String, Failure> {
        Ok(decode_text(path, &self.read(path)?)?.into_owned())
    }

    /// Creates a directory with this mode unless it exists.
    pub fn make_directory(&self, path: &Path, mode: u32) -> Result<(), Failure> {
        let disk = &*self.host.disk;
        if disk.exists(path).unwrap_or(false) {
            return Ok(());
        }
        let made = disk.create_dir_all(path, mode);
        made.map_err(|e| write_error(path, &e))
    }

    /// Removes a file, returning true if it existed.
    pub fn remove(&self, path: &Path) -> Result<bool, Failure> {
        match self.host.disk.remove_file(path) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(write_error(path, &e)),
        }
    }

    /// Returns the target of a symlink, or `None` if the path is missing or not a symlink.
    pub fn link_target(&self, path: &Path) -> Result<Option<PathBuf>, Failure> {
        match self.host.disk.link_target(path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            found => found.map_err(|e| unreadable(path, &e)),
        }
    }

    /// Atomically creates a symlink, replacing any existing file.
    pub fn replace_with_symlink(&self, path: &Path, target: &Path) -> Result<(), Failure> {
        let made = self.host.disk.replace_with_link(path, target);
        made.map_err(|e| write_error(path, &e))
    }

    /// Writes a file atomically.
    pub fn write(&self, path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
        self.write_with_owner(None, path, text.as_bytes(), mode)
    }

    /// Writes a file atomically, optionally with a different owner.
    pub fn write_with_owner(
        &self,
        owner: Option<FileOwner>,
        path: &Path,
        content: &[u8],
        mode: u32,
    ) -> Result<(), Failure> {
        let disk = &self.host.disk;
        let written = match owner {
            Some(owner) => disk.write_atomic_with_owner(owner, path, content, mode),
            None => disk.write_atomic(path, content, mode),
        };
        written.map_err(|e| write_error(path, &e))
    }

    /// Writes a secret file with the same owner as `folder`, so that the daemon can read it regardless of which user it
    /// runs as.
    pub fn write_secret(&self, folder: &Path, path: &Path, secret: &str) -> Result<(), Failure> {
        let found = std::fs::metadata(folder).map_err(|e| unreadable(folder, &e))?;
        let owner = FileOwner {
            uid: found.uid(),
            gid: found.gid(),
        };
        // Only root can give a file away.
        let owner = nix::unistd::geteuid().is_root().then_some(owner);
        self.write_with_owner(owner, path, secret.as_bytes(), MODE_SECRET)
    }
}

/// Decodes the content of a file as text.
pub fn decode_text<'a>(path: &Path, content: &'a [u8]) -> Result<Cow<'a, str>, Failure> {
    text::decode_text(content).map_err(|e| {
        let what = format!("{} is not valid UTF-8", path.display());
        Failure::new(code::FILE_UNREADABLE, what)
            .with_cause(&e)
            .with_next_step("save the file as UTF-8, then repeat the command")
    })
}

fn unreadable(path: &Path, cause: &dyn std::error::Error) -> Failure {
    let what = format!("cannot read {}", path.display());
    Failure::new(code::FILE_UNREADABLE, what)
        .with_cause(cause)
        .with_next_step("check the path and its permissions")
}
