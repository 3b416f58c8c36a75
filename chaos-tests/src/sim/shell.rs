//! An operator's shell on a simulated machine, which runs the real `mintmark` commands.

use std::fs::File;
use std::io::{Read as _, Seek as _, stderr, stdout};
use std::os::fd::OwnedFd;
use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::connect::{ConnectArgs, socket_channel};
use mintmark_doctor::check_cluster;
use mintmark_doctor::finding::Finding;
use mintmark_runtime::Host;
use nix::unistd::{dup, dup2_stderr, dup2_stdout};

use super::server::{ADMIN_SOCKET, CONFIG_PATH};
use super::world::SharedWorld;

/// The one command that is in progress. Commands print to this process's descriptors, so they cannot overlap.
#[derive(Debug, Default)]
pub struct Terminal {
    /// The machine, and a command line without quotes.
    pub input: Option<(String, String)>,
    pub output: Option<CommandOutput>,
}

#[derive(Debug, Default)]
pub struct CommandOutput {
    pub stdout: String,
    pub stderr: String,
    pub error: Option<String>,
    pub findings: Vec<Finding>,
}

impl CommandOutput {
    /// Returns a text field of the JSON output.
    pub fn field(&self, name: &str) -> String {
        let document: serde_json::Value = serde_json::from_str(&self.stdout).unwrap();
        document[name].as_str().unwrap().to_owned()
    }
}

/// Runs commands until the machine stops.
pub async fn run_shell(world: SharedWorld, name: String, host: Host) {
    loop {
        let input = world.wait_for(|inner| inner.terminal.input.take_if(|(on, _)| *on == name));
        let (_, line) = input.await;
        let (mut output, capture) = (CommandOutput::default(), Capture::start());
        // The command's other checks would examine the real machine.
        if line == "mintmark doctor" {
            let context = Context::new(
                host.clone(),
                Output::new(OutputFormat::Table),
                ConnectArgs::default(),
            );
            let channel = socket_channel(&host, Path::new(ADMIN_SOCKET));
            output.findings =
                check_cluster(channel, Some((Path::new(CONFIG_PATH), "")), &context).await;
        } else {
            let words = line
                .split_whitespace()
                .chain(["--server-socket", ADMIN_SOCKET]);
            let result = mintmark_cli::run_on(host.clone(), words.map(Into::into).collect()).await;
            output.error = result.err().map(|failure| failure.to_string());
        }
        [output.stdout, output.stderr] = capture.finish();
        world.lock().terminal.output = Some(output);
    }
}

/// Redirects standard output and standard error to files, until it is dropped.
struct Capture {
    files: [File; 2],
    originals: [OwnedFd; 2],
}

impl Capture {
    fn start() -> Self {
        let originals = [dup(stdout()).unwrap(), dup(stderr()).unwrap()];
        let files = [(); 2].map(|()| tempfile::tempfile().unwrap());
        dup2_stdout(&files[0]).and(dup2_stderr(&files[1])).unwrap();
        Self { files, originals }
    }

    fn finish(mut self) -> [String; 2] {
        self.files.each_mut().map(|file| {
            let mut text = String::new();
            file.rewind()
                .and_then(|()| file.read_to_string(&mut text))
                .unwrap();
            text
        })
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        dup2_stdout(&self.originals[0])
            .and(dup2_stderr(&self.originals[1]))
            .unwrap();
    }
}
