//! The audit log, its copies and its proofs, checked by torchwood, a Go library for C2SP's transparency logs
//! (`clients/tlog/main.go`).

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chaos_tests::counterparts::is_isolated;
use chaos_tests::real_processes::binary::target_directory;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::free_address;
use chaos_tests::real_processes::wait;
use chaos_tests::real_processes::witness::WitnessProcess;
use mintmark_tlog::cosignature::WitnessKey;
use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, encode_hashes};
use mintmark_tlog::{Checkpoint, Frontier, Hash, leaf_hash};

/// The library needs this Go or a newer one; the `go` command gets it by itself.
const TOOLCHAIN: &str = "go1.27.3+auto";

/// Enough for the first checkpoint of a cluster on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// The foreign program, built.
pub struct Torchwood(PathBuf);

impl Torchwood {
    /// Call this before `counterparts::isolated`, inside which Go cannot download modules.
    pub fn build() -> Self {
        let program = target_directory().join("torchwood");
        if is_isolated() {
            return Self(program);
        }
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/tlog");
        let mut go = Command::new("go");
        go.args(["build", "-o"]).arg(&program).arg(".");
        go.current_dir(sources).env("GOTOOLCHAIN", TOOLCHAIN);
        let built = go.output().expect("go is installed");
        assert!(built.status.success(), "{}", complaint(&built));
        Self(program)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        Command::new(&self.0).args(arguments).output().unwrap()
    }

    /// What it prints of something that is right.
    pub fn accepts(&self, arguments: &[&str]) -> u64 {
        let output = self.run(arguments);
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            complaint(&output)
        );
        String::from_utf8_lossy(&output.stdout)
            .trim()
            .parse()
            .unwrap()
    }

    fn refuses(&self, arguments: &[&str]) {
        let output = self.run(arguments);
        assert!(!output.status.success(), "{arguments:?} passes");
    }
}

fn complaint(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Changes one byte of a file for as long as `look` runs.
fn altered(file: &Path, place: usize, look: impl FnOnce()) {
    let whole = std::fs::read(file).unwrap();
    let mut changed = whole.clone();
    changed[place] ^= 1;
    std::fs::write(file, changed).unwrap();
    look();
    std::fs::write(file, whole).unwrap();
}

/// Writes more leaves than one tile has.
fn fill_a_tile(dev: &DevCluster, folder: &Path) {
    let (id, parent) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let entry = |number| {
        format!(
            "- spiffe_id: spiffe://{id}/{number}\n  parent_id: {parent}\n  selectors: [unix:uid:{number}]\n"
        )
    };
    let entries: String = (0..=TILE_WIDTH).map(entry).collect();
    let file = folder.join("entries.yaml");
    std::fs::write(&file, entries).unwrap();
    dev.json(&["entry", "apply", "-f", file.to_str().unwrap()]);
}

#[test]
fn torchwood_accepts_the_log_its_copy_and_its_proofs_and_nothing_altered() {
    let torchwood = Torchwood::build();
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    fill_a_tile(&dev, folder.path());
    let (copy, old, svid, proof) = (
        path("log"),
        path("old"),
        path("tls"),
        path("svid.tlog-proof"),
    );
    wait::wait_until("a checkpoint is signed", PATIENCE, || {
        let verified = dev.run(&["audit", "verify", "-o", "json"]);
        let verified: serde_json::Value = serde_json::from_slice(&verified.stdout).ok()?;
        (verified["checkpoint_size"].as_u64() > Some(TILE_WIDTH)).then_some(())
    });
    let copied = dev.json(&["audit", "copy", &copy, "--leaves"]);
    let key = copied["vkey"].as_str().unwrap();
    std::fs::copy(path("log/checkpoint"), &old).unwrap();

    let id = format!("spiffe://{}/partner", dev.endpoints().trust_domain);
    let minted = dev.run(&["x509", "mint", "--spiffe-id", &id, "--write", &svid]);
    assert!(minted.status.success(), "{}", complaint(&minted));
    let proved = dev.run(&["audit", "prove", &path("tls/svid.pem")]);
    assert!(proved.status.success(), "{}", complaint(&proved));
    std::fs::write(&proof, &proved.stdout).unwrap();
    torchwood.accepts(&["proof", &proof, key]);
    for place in [60, proved.stdout.len() / 2, proved.stdout.len() - 10] {
        altered(Path::new(&proof), place, || {
            torchwood.refuses(&["proof", &proof, key])
        });
    }

    let size = dev.json(&["audit", "copy", &copy])["leaves"]
        .as_u64()
        .unwrap();
    assert_eq!(torchwood.accepts(&["leaves", &copy, key]), size);
    assert_eq!(torchwood.accepts(&["extends", &old, &copy, key]), size);
    let log = copied["origin"]
        .as_str()
        .unwrap()
        .rsplit('/')
        .next()
        .unwrap();
    let live = format!("http://{}/audit/{log}", dev.endpoints().servers[0].http);
    assert!(torchwood.accepts(&["hashes", &live, key]) >= size);
    torchwood.refuses(&["leaves", &live, key]);

    let [bundle, tile] = ["log/tile/entries/000", "log/tile/0/000"].map(path);
    let above = path(&format!("log/tile/1/000.p/{}", size / TILE_WIDTH));
    let checkpoint = path("log/checkpoint");
    for (file, place) in [(&bundle, 10), (&tile, 10), (&above, 10), (&checkpoint, 30)] {
        altered(Path::new(file), place, || {
            torchwood.refuses(&["leaves", &copy, key])
        });
    }
    let whole = std::fs::read(&bundle).unwrap();
    std::fs::write(&bundle, &whole[..whole.len() / 2]).unwrap();
    torchwood.refuses(&["leaves", &copy, key]);
}

/// A log of a few leaves, published in a folder; returns where its checkpoint is.
fn publish(folder: &Path, signer: &NoteSigner, leaves: &[&str]) -> String {
    let mut frontier = Frontier::new();
    let hashes: Vec<Hash> = leaves
        .iter()
        .map(|leaf| leaf_hash(leaf.as_bytes()))
        .collect();
    for hash in &hashes {
        frontier.push(*hash);
    }
    let tile = TileId {
        level: TileLevel::Hashes(0),
        index: 0,
        width: hashes.len() as u16,
    };
    let tile = folder.join(tile.to_string());
    std::fs::create_dir_all(tile.parent().unwrap()).unwrap();
    std::fs::write(tile, encode_hashes(&hashes)).unwrap();
    let checkpoint = Checkpoint {
        origin: signer.verifier().name().to_owned(),
        size: frontier.size(),
        root: frontier.root(),
    };
    let note = signer.sign(&checkpoint.to_text()).unwrap();
    let file = folder.join("checkpoint");
    std::fs::write(&file, note.to_string()).unwrap();
    file.to_str().unwrap().to_owned()
}

#[test]
fn torchwood_refuses_a_checkpoint_that_forks_the_log_although_its_key_signed_it() {
    let torchwood = Torchwood::build();
    let signer = NoteSigner::from_seed("example.org/audit/1", &[1; 32]).unwrap();
    let key = signer.verifier().to_string();
    let folder = tempfile::tempdir().unwrap();
    let place = |name: &str| folder.path().join(name);
    let seen = publish(&place("seen"), &signer, &["a", "b", "c"]);
    publish(&place("longer"), &signer, &["a", "b", "c", "d"]);
    publish(&place("forked"), &signer, &["a", "x", "c", "d"]);
    let extends = |name: &str| {
        let place = place(name).to_str().unwrap().to_owned();
        ["extends".to_owned(), seen.clone(), place, key.clone()]
    };
    torchwood.accepts(&extends("longer").each_ref().map(String::as_str));
    torchwood.refuses(&extends("forked").each_ref().map(String::as_str));
}

/// `litewitness`, the witness of torchwood, with the agent that holds its key. They end with the value.
struct Litewitness {
    processes: [std::process::Child; 2],
    line: String,
}

impl Drop for Litewitness {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may have ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn done(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        complaint(&output)
    );
    String::from_utf8(output.stdout).unwrap()
}

impl Litewitness {
    const NAME: &str = "litewitness.example/w1";

    /// Starts one that knows this log.
    fn start(folder: &Path, log: &str) -> Self {
        let programs = target_directory().join("litewitness");
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/tlog");
        std::fs::create_dir_all(&programs).unwrap();
        let mut go = Command::new("go");
        go.args(["build", "-o"]).arg(&programs);
        go.args(["litewitness", "witnessctl"].map(|it| format!("filippo.io/torchwood/cmd/{it}")));
        done(go.current_dir(sources).env("GOTOOLCHAIN", TOOLCHAIN));

        let path = |name: &str| folder.join(name).to_str().unwrap().to_owned();
        let (key, agent, database) = (path("key"), path("agent"), path("db"));
        done(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]));
        let mut holder = Command::new("ssh-agent");
        let holder = holder.args(["-D", "-a", &agent]).spawn().unwrap();
        let add = || {
            let mut add = Command::new("ssh-add");
            let added = add.args(["-q", &key]).env("SSH_AUTH_SOCK", &agent).status();
            added.unwrap().success().then_some(())
        };
        wait::wait_until("the agent has the key", PATIENCE, add);
        let origin = log.split('+').next().unwrap();
        for more in [&["add-log"][..], &["add-key", "-key", log]] {
            let mut control = Command::new(programs.join("witnessctl"));
            control
                .args(more)
                .args(["-db", &database, "-origin", origin]);
            done(&mut control);
        }
        let shown = done(Command::new("ssh-keygen").args(["-l", "-f", &key]));
        let fingerprint = shown.split(' ').nth(1).unwrap();
        let address = free_address::free_address().to_string();
        let mut witness = Command::new(programs.join("litewitness"));
        witness.args(["-name", Self::NAME, "-key", fingerprint, "-db", &database]);
        witness.args(["-ssh-agent", &agent, "-listen", &address]);
        let witness = witness.spawn().unwrap();

        let public = std::fs::read_to_string(format!("{key}.pub")).unwrap();
        let public = STANDARD.decode(public.split(' ').nth(1).unwrap()).unwrap();
        let public = public.last_chunk::<32>().unwrap();
        let vkey = WitnessKey::new(Self::NAME, *public).unwrap();
        Self {
            processes: [witness, holder],
            line: format!("witness lite {vkey} http://{address}\n"),
        }
    }
}

#[test]
fn a_foreign_witness_cosigns_the_log_and_torchwood_counts_it_and_ours() {
    let torchwood = Torchwood::build();
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let log = wait::wait_until("a checkpoint is signed", PATIENCE, || {
        let verified = dev.run(&["audit", "verify"]);
        let is_signed = verified.status.success();
        is_signed.then(|| dev.json(&["audit", "verify"])["vkey"].clone())
    });
    let log = log.as_str().unwrap();
    let foreign = Litewitness::start(folder.path(), log);
    let ours = WitnessProcess::start(&folder.path().join("ours"), log, "127.0.0.1:0");
    let policy = path("policy");
    let lines = format!("log {log}\n{}{}", foreign.line, ours.policy_line("ours"));
    let text = format!("{lines}group both all lite ours\nquorum both\n");
    std::fs::write(&policy, text).unwrap();
    dev.json(&["cluster", "witnesses", "--policy", &policy]);
    let copy = path("log");
    wait::wait_until("both have cosigned", PATIENCE, || {
        dev.json(&["audit", "copy", &copy]);
        let verified = dev.run(&["audit", "verify", &copy, "--policy", &policy]);
        verified.status.success().then_some(())
    });
    let checkpoint = path("log/checkpoint");
    assert!(torchwood.accepts(&["cosigned", &checkpoint, &policy]) > 0);
    let whole = std::fs::read_to_string(&checkpoint).unwrap();
    for name in [Litewitness::NAME, "/witness"] {
        let without: Vec<_> = whole.lines().filter(|line| !line.contains(name)).collect();
        std::fs::write(&checkpoint, without.join("\n") + "\n").unwrap();
        torchwood.refuses(&["cosigned", &checkpoint, &policy]);
    }
}
