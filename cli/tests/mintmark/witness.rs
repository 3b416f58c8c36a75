//! `mintmark witness run` as a process: the state that survives a kill, and who may use its
//! directory.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use mintmark_tlog::cosignature::WitnessKey;
use mintmark_tlog::note::{NoteSigner, SignedNote};
use mintmark_tlog::proof::ReadError;
use mintmark_tlog::witness::AddCheckpoint;
use mintmark_tlog::{Checkpoint, Frontier, Hash, HashReader, consistency_proof, leaf_hash};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A log that grows leaf by leaf.
struct Log {
    signer: NoteSigner,
    frontier: Frontier,
    nodes: BTreeMap<(u8, u64), Hash>,
}

impl HashReader for Log {
    fn node(&self, level: u8, index: u64) -> Result<Hash, ReadError> {
        let found = self.nodes.get(&(level, index)).copied();
        found.ok_or(ReadError::Missing { level, index })
    }
}

impl Log {
    fn new() -> Self {
        Self {
            signer: NoteSigner::from_seed("example.org/audit/1", &[1; 32]).unwrap(),
            frontier: Frontier::new(),
            nodes: BTreeMap::new(),
        }
    }

    fn append(&mut self, leaf: &[u8]) {
        for node in self.frontier.push(leaf_hash(leaf)) {
            self.nodes.insert((node.level, node.index), node.hash);
        }
    }

    fn note(&self) -> SignedNote {
        let checkpoint = Checkpoint {
            origin: self.signer.verifier().name().to_owned(),
            size: self.frontier.size(),
            root: self.frontier.root(),
        };
        self.signer.sign(&checkpoint.to_text()).unwrap()
    }

    fn request(&self, old: u64) -> String {
        let request = AddCheckpoint {
            old_size: old,
            proof: consistency_proof(self, old, self.frontier.size()).unwrap(),
            note: self.note(),
        };
        request.to_string()
    }
}

struct Witness {
    child: Child,
    address: String,
    key: WitnessKey,
}

fn command(folder: &Path, log: &Log) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mintmark"));
    let key = log.signer.verifier().to_string();
    command.args(["witness", "run", "--listen", "127.0.0.1:0", "--log", &key]);
    command.args(["-o", "json", "--dir"]).arg(folder);
    command
}

impl Witness {
    fn start(folder: &Path, log: &Log) -> Self {
        let mut command = command(folder, log);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut said = String::new();
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            said.push_str(&line);
            if line == "}" {
                break;
            }
        }
        let said: serde_json::Value = serde_json::from_str(&said).unwrap();
        let key = WitnessKey::parse(said["vkey"].as_str().unwrap()).unwrap();
        let address = said["listen"].as_str().unwrap().to_owned();
        let line = format!("witness {} {key} http://{address}", key.name());
        assert_eq!(said["policy"], line);
        Self {
            child,
            address,
            key,
        }
    }

    /// Status, kind and body of the answer; nothing if the witness ended first.
    fn ask(&self, body: &str) -> Option<(u16, String, String)> {
        let mut stream = TcpStream::connect(&self.address).ok()?;
        let length = body.len();
        let head = format!(
            "POST /add-checkpoint HTTP/1.1\r\nHost: w\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        stream.write_all((head + body).as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        let kind = head.to_lowercase();
        let kind = kind.split_once("content-type: ")?.1.lines().next()?;
        Some((status, kind.to_owned(), body.to_owned()))
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_witness_that_is_killed_at_any_moment_never_goes_back() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = Log::new();
    let mut cosigned = 0;
    for round in 0..8_u64 {
        let witness = Witness::start(folder.path(), &log);
        let (report_cosignature, first_cosignature) = std::sync::mpsc::channel();
        let killer = {
            let pid = Pid::from_raw(witness.child.id().cast_signed());
            std::thread::spawn(move || {
                // On a busy machine, even the longest delay may end before the first response.
                if round % 2 == 1 {
                    let _ = first_cosignature.recv();
                }
                std::thread::sleep(std::time::Duration::from_millis(20 + round * 17));
                kill(pid, Signal::SIGKILL)
            })
        };
        let mut old = cosigned;
        loop {
            log.append(b"leaf");
            match witness.ask(&log.request(old)) {
                Some((200, _, body)) => {
                    assert!(
                        witness
                            .key
                            .add_cosignature_from_response(&mut log.note(), &body)
                            .is_ok()
                    );
                    cosigned = log.frontier.size();
                    old = cosigned;
                    let _ = report_cosignature.send(());
                }
                Some((409, kind, body)) => {
                    assert_eq!(kind, "text/x.tlog.size");
                    old = body.trim().parse().unwrap();
                    assert!(old >= cosigned, "it forgot what it had cosigned");
                }
                Some(other) => panic!("{other:?}"),
                None => break,
            }
        }
        drop(report_cosignature);
        killer.join().unwrap().unwrap();
    }
    assert!(cosigned > 0, "nothing was cosigned before a kill");
}

#[test]
fn a_second_process_is_refused_and_a_stop_is_clean() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = Log::new();
    log.append(b"one");
    let mut witness = Witness::start(folder.path(), &log);
    let second = command(folder.path(), &log).output().unwrap();
    assert_eq!(second.status.code(), Some(6));
    let said = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(said.contains("MM-3561"), "{said}");
    assert_eq!(witness.ask(&log.request(0)).unwrap().0, 200);
    let long = "x".repeat(100_000);
    assert_eq!(witness.ask(&long).unwrap().0, 413);
    witness.signal(Signal::SIGTERM);
    assert_eq!(witness.child.wait().unwrap().code(), Some(0));
    let again = Witness::start(folder.path(), &log);
    assert_eq!(again.key, witness.key);
    assert_eq!(again.ask(&log.request(0)).unwrap().2, "1\n");
}
