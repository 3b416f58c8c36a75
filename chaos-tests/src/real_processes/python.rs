//! Python environments for clients that others wrote. Each is made by the test that needs it, by
//! package name and version, beside the build output.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

/// How often packages are asked for.
const DOWNLOADS: u32 = 5;

/// A Python environment with some packages.
#[derive(Debug, Clone)]
pub struct PythonEnvironment {
    directory: PathBuf,
}

impl PythonEnvironment {
    /// Makes (or finds) the environment called `name` with exactly these requirements.
    ///
    /// # Panics
    /// When Python or a package cannot be had: a test that cannot run has to fail, not to pass.
    pub fn create(name: &str, requirements: &[&str]) -> Self {
        let directory = super::binary::target_directory().join(format!("venv-{name}"));
        std::fs::create_dir_all(super::binary::target_directory()).unwrap();
        // Tests run in several processes, so a mutex is not enough. The lock is outside the directory that is deleted.
        let lock = std::fs::File::create(directory.with_added_extension("lock")).unwrap();
        lock.lock().unwrap();
        let wanted = requirements.join("\n");
        let stamp = directory.join("requirements.done");
        if std::fs::read_to_string(&stamp).is_ok_and(|done| done == wanted) {
            return Self { directory };
        }
        let _ = std::fs::remove_dir_all(&directory);
        run(Command::new("python3")
            .arg("-m")
            .arg("venv")
            .arg(&directory));
        let mut install = Command::new(directory.join("bin/python"));
        install.args(["-m", "pip", "install", "--quiet"]);
        install
            .arg("--disable-pip-version-check")
            .args(requirements);
        // pip retries rejected requests, but not interrupted downloads.
        let mut tries = 1..DOWNLOADS;
        while tries.next().is_some() && !install.status().is_ok_and(|status| status.success()) {
            std::thread::sleep(Duration::from_secs(5));
        }
        run(&mut install);
        std::fs::write(&stamp, wanted).unwrap();
        Self { directory }
    }

    /// The path of an executable in the environment.
    pub fn program(&self, name: &str) -> PathBuf {
        self.directory.join("bin").join(name)
    }

    /// `python` of the environment.
    pub fn python(&self) -> Command {
        Command::new(self.program("python"))
    }
}

fn run(command: &mut Command) -> Output {
    let output = command
        .output()
        .unwrap_or_else(|e| panic!("{command:?} does not start: {e}"));
    assert!(
        output.status.success(),
        "{command:?} failed:\n{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    output
}
