//! Runs a guide exactly as written.
//!
//! Extracts the code blocks of a document, and uses them as a reader would. A block that is not a
//! shell script is a file, named by its first line. In a script, `# keeps running` marks a command
//! that needs its own terminal, and `# prints …` gives the expected output. Every line is run,
//! except for builds that the tests have already done. The guide's address is replaced by one that
//! is unique to the test.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use mintmark_workload_api::source::Settings;
use mintmark_workload_api::{AllowedPeers, X509Source};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::dev::DevCluster;
use super::{binary, free_address, wait};

/// How long an example may take to build, start and respond on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);
/// The address in every guide.
const ADDRESS: &str = "127.0.0.1:8443";
/// The prefix of build commands, which the tests have already run.
const BUILT: &str = "cargo build ";
/// The prefix of the command that starts a guide's cluster.
const CLUSTER: &str = "mintmark dev ";

/// A minimal HTTP request.
const QUESTION: &[u8] = b"GET / HTTP/1.1\r\nHost: web\r\n\r\n";

#[derive(Debug, Clone)]
struct Block {
    language: String,
    text: String,
}

/// A document, by its headings.
#[derive(Debug)]
pub struct Guide(BTreeMap<String, Vec<Block>>);

impl Guide {
    /// Reads a file of this repository.
    ///
    /// # Panics
    /// When there is none.
    pub fn read(name: &str) -> Self {
        let path = repository().join(name);
        let text = std::fs::read_to_string(path).expect("the guide exists");
        let (mut sections, mut heading) = (BTreeMap::<_, Vec<Block>>::new(), String::new());
        let mut open: Option<Block> = None;
        for line in text.lines() {
            match (line.strip_prefix("```"), open.take()) {
                (Some(language), None) => {
                    let (language, text) = (language.to_owned(), String::new());
                    open = Some(Block { language, text });
                }
                (Some(_), Some(block)) => sections.entry(heading.clone()).or_default().push(block),
                (None, Some(mut block)) => {
                    block.text.push_str(&format!("{line}\n"));
                    open = Some(block);
                }
                (None, None) if line.starts_with('#') => {
                    heading = line.trim_start_matches('#').trim().to_owned();
                }
                (None, None) => {}
            }
        }
        Self(sections)
    }

    fn blocks(&self, heading: &str) -> &[Block] {
        let blocks = self.0.get(heading);
        blocks.unwrap_or_else(|| panic!("there is code below the heading {heading:?}"))
    }

    /// The files below a heading, by name.
    pub fn files(&self, heading: &str) -> BTreeMap<String, String> {
        let files = self.blocks(heading).iter();
        let files = files.filter(|block| block.language != "sh");
        files
            .map(|block| (file_name(&block.text), block.text.clone()))
            .collect()
    }

    /// Returns the shell lines under a heading, without comments.
    pub fn commands(&self, heading: &str) -> impl Iterator<Item = &str> {
        let blocks = self.blocks(heading).iter();
        let scripts = blocks.filter(|block| block.language == "sh");
        let lines = scripts.flat_map(|block| block.text.lines());
        lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
    }

    /// The command that runs the client.
    fn client(&self, heading: &str) -> &str {
        let blocks = self.blocks(heading).iter();
        let mut lines = blocks.flat_map(|block| block.text.lines());
        let client = lines.find_map(|line| line.split_once("  # prints "));
        client.expect("the section has a client").0
    }

    /// Starts the cluster that the guide starts.
    pub fn start_following(&self) -> GuideFollower {
        let lines = self
            .0
            .values()
            .flatten()
            .flat_map(|block| block.text.lines());
        let mut clusters = lines.filter_map(|line| line.strip_prefix(CLUSTER));
        let flags = clusters.next().expect("the guide starts a cluster");
        GuideFollower::new(&flags.split_whitespace().collect::<Vec<_>>())
    }
}

/// Returns the indented lines under a heading of a document, such as commands. A trailing backslash
/// continues a line.
///
/// # Panics
/// When there is no such heading.
pub fn indented_lines(name: &str, heading: &str) -> Vec<String> {
    let text = std::fs::read_to_string(repository().join(name)).expect("the guide exists");
    let text = text.replace("\\\n", "");
    let below = text.split_once(&format!("\n## {heading}\n"));
    let (_, section) = below.unwrap_or_else(|| panic!("{name} has a heading {heading:?}"));
    let section = section.split("\n## ").next().unwrap_or_default();
    let lines = section.lines().filter_map(|line| line.strip_prefix("    "));
    lines.map(str::to_owned).collect()
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// `server.go` of `// server.go: …`.
fn file_name(text: &str) -> String {
    let first = text.lines().next().unwrap_or_default();
    let mut words = first.split(|c: char| c.is_whitespace() || "/!#<>:".contains(c));
    let name = words.find(|word| word.contains('.'));
    name.unwrap_or_else(|| panic!("{first:?} does not name a file"))
        .to_owned()
}

/// A user who follows a guide, in a directory inside a clone of this repository.
#[derive(Debug)]
pub struct GuideFollower {
    clone: tempfile::TempDir,
    dev: DevCluster,
    address: SocketAddr,
    terminals: Vec<Child>,
}

impl Drop for GuideFollower {
    fn drop(&mut self) {
        for terminal in &mut self.terminals {
            let _ = terminal.kill();
            let _ = terminal.wait();
        }
    }
}

impl GuideFollower {
    fn new(flags: &[&str]) -> Self {
        let clone = tempfile::Builder::new()
            .prefix("mm")
            .tempdir()
            .expect("a folder");
        std::fs::create_dir(clone.path().join("demo")).expect("a folder in it");
        Self {
            clone,
            dev: DevCluster::start(flags),
            address: free_address::free_address(),
            terminals: Vec::new(),
        }
    }

    /// Puts an example of the client library where cargo puts it.
    pub fn install_example(&self, example: &str) {
        let folder = self.clone.path().join("target/debug/examples");
        std::fs::create_dir_all(&folder).expect("a folder");
        std::fs::copy(binary::example_binary(example), folder.join(example)).expect("a copy");
    }

    /// Runs all the steps under a heading, in order.
    pub fn follow(&mut self, guide: &Guide, heading: &str) {
        for (name, text) in guide.files(heading) {
            std::fs::write(self.folder().join(name), text).expect("a file");
        }
        for block in guide.blocks(heading) {
            if block.language == "sh" {
                self.run_script(&block.text);
            }
        }
    }

    /// Runs a script, honouring its marker comments.
    pub fn run_script(&mut self, script: &str) {
        let mut plain = String::new();
        for line in script.lines().filter(|line| !line.starts_with(BUILT)) {
            let marked = line
                .split_once("  # ")
                .map(|(line, mark)| (line.trim_end(), mark));
            let Some((command, mark)) = marked else {
                plain.push_str(&format!("{line}\n"));
                continue;
            };
            self.runs(&std::mem::take(&mut plain));
            match mark.strip_prefix("prints ") {
                Some(expected) => self.prints(command, expected),
                None => self.start_background_command(command),
            }
        }
        self.runs(&plain);
    }

    /// A command that ends well.
    fn runs(&self, script: &str) {
        let output = self.command(script).output().expect("a shell");
        assert!(output.status.success(), "{script}\n{}", complaint(&output));
    }

    /// A command that prints this once the servers before it are up.
    fn prints(&self, command: &str, expected: &str) {
        let mut last = String::new();
        let ended = std::time::Instant::now() + PATIENCE;
        while std::time::Instant::now() < ended {
            let output = self.command(command).output().expect("a shell");
            if output.status.success() {
                assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), expected);
                return;
            }
            last = complaint(&output);
            std::thread::sleep(Duration::from_millis(100));
        }
        panic!("{command}\n{last}");
    }

    /// A command in a terminal of its own. One that watches has begun when it prints something.
    fn start_background_command(&mut self, command: &str) {
        let screen = self
            .folder()
            .join(format!("terminal-{}", self.terminals.len()));
        let file = |path: &Path| std::fs::File::create(path).expect("a file");
        let mut started = self.command(&format!("exec {command}"));
        started.stdout(file(&screen));
        started.stderr(file(&screen.with_extension("errors")));
        let child = started.spawn().expect("a shell");
        self.terminals.push(child);
        if command.contains("--watch") {
            wait::wait_until(command, PATIENCE, || {
                let printed = std::fs::metadata(&screen).is_ok_and(|screen| screen.len() > 0);
                printed.then_some(())
            });
        }
    }

    fn folder(&self) -> PathBuf {
        self.clone.path().join("demo")
    }

    /// Builds a command that runs `script` in the working directory, with the cluster's environment
    /// variables and `address` in place of the guide's.
    fn command_at(&self, script: &str, address: SocketAddr) -> Command {
        let script = script.replace(ADDRESS, &address.to_string());
        let built = binary::mintmark_binary()
            .parent()
            .expect("a binary is in a folder");
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command
            .args(["-eu", "-c", &script])
            .current_dir(self.folder())
            .env("PATH", format!("{}:{path}", built.display()))
            .env("MINTMARK_DIR", self.dev.directory())
            .env(
                "SPIFFE_ENDPOINT_SOCKET",
                self.dev.endpoints().workload_socket,
            )
            .stdin(Stdio::null());
        command
    }

    fn command(&self, script: &str) -> Command {
        self.command_at(script, self.address)
    }

    /// Checks that the server under a heading accepts only its client, and that the client accepts
    /// only its server. This process plays the other peers, also as `web` and `orders` where it has
    /// those identities.
    pub async fn check_refuses_others(&self, guide: &Guide, heading: &str) {
        let socket = self.dev.endpoints().workload_socket;
        let settings = Settings::resolve(Some(&socket)).expect("the cluster has an address");
        let source = X509Source::start(settings)
            .await
            .expect("this user has an identity");
        let domain = source
            .svid()
            .expect("it is valid")
            .spiffe_id()
            .trust_domain()
            .clone();
        let everybody = || AllowedPeers::members_of(domain.clone());

        let as_client = named(&source, "web").await.mutual_tls(everybody());
        // Some servers abort the handshake, and others close the connection after it.
        if let Ok(mut server) = as_client.connect(self.address).await {
            let _ = server.write_all(QUESTION).await;
            let mut answer = Vec::new();
            let read = tokio::time::timeout(PATIENCE, server.read_to_end(&mut answer)).await;
            let _ = read.expect("the server ends the connection");
            assert!(answer.is_empty(), "{}", String::from_utf8_lossy(&answer));
        }

        let as_server = named(&source, "orders").await.mutual_tls(everybody());
        let clients = as_server
            .listen(free_address::free_address())
            .await
            .expect("the address is free");
        let mut client = self.command_at(guide.client(heading), clients.local_addr());
        let ended = tokio::task::spawn_blocking(move || client.output());
        let output = ended.await.expect("it ran").expect("a shell");
        assert!(!output.status.success(), "{output:?}");
    }
}

/// The identity with this hint if there is one, else the default.
async fn named(source: &X509Source, hint: &str) -> X509Source {
    let context = source.context().expect("this user has an identity");
    match context.identity_with_hint(hint) {
        Some(_) => source.with_hint(hint).await.expect("it is there"),
        None => source.clone(),
    }
}

fn complaint(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
