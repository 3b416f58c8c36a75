//! Secrets of workloads, from the operator who stores one to the program that finds it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::{init_cluster, wait};

const PATIENCE: Duration = Duration::from_secs(60);
const FIRST: &str = "hunter2-first-value-of-the-secret";
const SECOND: &str = "hunter2-second-value-of-the-secret";

/// Runs a command on a terminal, types the first argument at the prompt, and prints the exit code and the screen. Input
/// that the command leaves for the shell is an error.
const TERMINAL: &str = r#"
import os, pty, select, subprocess, sys, tty
ours, theirs = pty.openpty()
child = subprocess.Popen(sys.argv[2:], stdin=theirs, stdout=theirs, stderr=theirs)
screen, keys = b'', os.fsencode(sys.argv[1])
while child.poll() is None or select.select([ours], [], [], 0)[0]:
    if select.select([ours], [], [], 0.02)[0]:
        screen += os.read(ours, 4096)
    while keys and b'input is hidden' in screen:
        keys = keys[os.write(ours, keys):]
tty.setraw(theirs, tty.TCSANOW)
assert not select.select([theirs], [], [], 0)[0]
print(child.returncode, screen.decode())
"#;

/// A cluster, and a folder for values, which is none of the cluster's.
struct WorkloadSecretTest {
    dev: DevCluster,
    folder: tempfile::TempDir,
}

impl WorkloadSecretTest {
    fn new() -> Self {
        Self {
            dev: DevCluster::start(&[]),
            folder: tempfile::tempdir().unwrap(),
        }
    }

    /// A file with this value, as an editor writes it.
    fn file(&self, value: &str) -> String {
        let path = self.folder.path().join("value");
        std::fs::write(&path, format!("{value}\n")).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Lets the workload of this cluster have a secret.
    fn allow(&self, name: &str) {
        let id = self.dev.endpoints().workload_spiffe_id;
        self.dev.json(&["secret", "allow", name, &id]);
    }

    /// Runs a line that must succeed, and returns its stdout and stderr.
    fn shell(&self, line: &str) -> String {
        Machine::at(self.dev.directory()).runs(&format!("exec 2>&1; {line}"))
    }

    fn on_terminal(&self, arguments: &str, keys: &str) -> String {
        let mut python = Machine::at(self.dev.directory()).shell(&format!(
            r#"python3 -c "$TERMINAL" "$KEYS" mintmark {arguments}"#
        ));
        let python = python.env("TERMINAL", TERMINAL).env("KEYS", keys);
        printed(&python.output().unwrap())
    }

    fn run_shell(&self, secret: &[&str], script: &str) -> Output {
        let command = ["--", "sh", "-ec", script];
        self.dev.run(&[&["run"], secret, &command].concat())
    }
}

fn printed(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{text}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

fn error(output: &Output) -> String {
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let (mut found, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            let kind = entry.file_type().unwrap();
            if kind.is_dir() {
                folders.push(entry.path());
            } else if kind.is_file() {
                found.push(entry.path());
            }
        }
    }
    found
}

#[test]
fn a_program_finds_its_secret_until_somebody_takes_it_back() {
    let test = WorkloadSecretTest::new();
    let stored = ["secret", "put", "db", "--file", &test.file(FIRST)];
    let stored = test.dev.json(&stored);
    assert_eq!(
        (&stored["name"], &stored["version"]),
        (&"db".into(), &1.into())
    );
    let in_variable = ["--secret", "PASSWORD=db"];
    let show = "printf %s \"$PASSWORD\"";
    let refused = test.run_shell(&in_variable, show);
    assert_eq!(refused.status.code(), Some(4));
    assert!(error(&refused).contains("MM-3751"), "{refused:?}");

    test.allow("db");
    assert_eq!(printed(&test.run_shell(&in_variable, show)), FIRST);
    let ended = test.run_shell(&in_variable, "exit 7");
    assert_eq!(ended.status.code(), Some(7), "{ended:?}");
    let read = test.dev.run(&["secret", "get", "db", "--value"]);
    assert_eq!(printed(&read), FIRST);
    let leaves = test.dev.run(&["audit", "list", "--action", "secret.*"]);
    let leaves = printed(&leaves);
    for action in ["create", "allow", "release", "read"] {
        assert!(leaves.contains(&format!("secret.{action}")), "{leaves}");
    }

    test.dev.json(&["secret", "delete", "db"]);
    let stored = ["secret", "put", "db", "--file", &test.file(SECOND)];
    test.dev.json(&stored);
    let refused = test.run_shell(&in_variable, show);
    assert_eq!(refused.status.code(), Some(4), "a new secret of this name");

    for file in files_below(test.dev.directory()) {
        let content = std::fs::read(&file).unwrap();
        for value in [FIRST, SECOND] {
            let mut parts = content.windows(value.len());
            let is_there = parts.any(|part| part == value.as_bytes());
            assert!(!is_there, "{}", file.display());
        }
    }
}

#[test]
fn a_file_in_memory_has_the_next_value_while_the_program_runs() {
    let test = WorkloadSecretTest::new();
    let stored = ["secret", "put", "db", "--file", &test.file(FIRST)];
    test.dev.json(&stored);
    test.allow("db");
    let copy = test.folder.path().join("copy");
    let script = format!(
        "test \"$(stat -c %a \"$FILE\")\" = 600; test \"$(stat -f -c %T \"$FILE\")\" = tmpfs; echo \"$FILE\"; \
         until grep -q second \"$FILE\"; do cp \"$FILE\" {0}; sleep 0.2; done; cp \"$FILE\" {0}",
        copy.display()
    );
    let arguments = ["run", "--secret-file", "FILE=db", "--", "sh", "-ec"];
    let mut command = test.dev.command(&arguments);
    let command = command.arg(script).stdout(Stdio::piped());
    let program = command.stderr(Stdio::piped()).spawn().unwrap();
    let copied = || std::fs::read_to_string(&copy).ok();
    wait::wait_until("the program has the first value", PATIENCE, || {
        copied().filter(|value| value == FIRST)
    });
    let rotated = ["secret", "rotate", "db", "--file", &test.file(SECOND)];
    assert_eq!(test.dev.json(&rotated)["version"], 2);
    let output = program.wait_with_output().unwrap();
    let path = printed(&output);
    assert_eq!(copied().unwrap(), SECOND);
    assert!(!Path::new(path.trim()).exists(), "{path}");
}

#[test]
fn a_command_says_what_is_wrong_with_a_secret() {
    let test = WorkloadSecretTest::new();
    let bytes = test.folder.path().join("bytes");
    std::fs::write(&bytes, b"a\0b").unwrap();
    let stored = ["secret", "put", "key", "--file", bytes.to_str().unwrap()];
    test.dev.json(&stored);
    test.allow("key");
    for (secret, says) in [
        ("KEY=key", "MM-3750"),
        ("KEY", "VARIABLE=SECRET"),
        ("KEY=bao:database/creds/app", "#password"),
        ("KEY=bao:database/creds/app#password", "MM-3752"),
    ] {
        let mut run = test.dev.command(&["run", "--secret", secret, "--", "true"]);
        let run = run.env_remove("VAULT_ADDR").env_remove("BAO_ADDR");
        let refused = run.output().unwrap();
        assert!(error(&refused).contains(says), "{secret}: {refused:?}");
    }
    // These share the cluster, which takes longer to start than they take to run.
    check_that_values_arrive_unchanged(&test);
    check_advice(&test);
    check_the_terminal(&test);
}

fn check_that_values_arrive_unchanged(test: &WorkloadSecretTest) {
    let file = test.folder.path().join("value");
    for (input, flags, value) in [
        (&b"first\nsecond\n"[..], "", &b"first\nsecond\n"[..]),
        (b"\xef\xbb\xbfline\r\n", "", b"line"),
        (b"line\n", "--raw", b"line\n"),
        (b"\x1b[31m\xff\r\n", "", b"\x1b[31m\xff\r\n"),
    ] {
        std::fs::write(&file, input).unwrap();
        let path = file.display();
        test.shell(&format!("cat {path} | mintmark secret rotate key {flags}"));
        let read = test.dev.run(&["secret", "get", "key", "--value"]);
        assert_eq!(read.stdout, value, "{read:?}");
        let both = ["--secret", "V=key", "--secret-file", "F=key"];
        let received = test.run_shell(&both, r#"printf %s "$V"; cat "$F""#);
        assert_eq!(received.stdout, value.repeat(2), "{received:?}");
        let is_warned = String::from_utf8_lossy(&received.stderr).contains("not UTF-8");
        assert_eq!(is_warned, value.contains(&0xff), "{received:?}");
    }
}

fn check_advice(test: &WorkloadSecretTest) {
    for (line, code, advice) in [
        ("put key </dev/zero", "MM-3880", "longer than"),
        ("put key </dev/null", "MM-3880", "empty"),
        ("put key", "MM-1204", "next: choose another name"),
        ("allow kye development-user", "MM-1203", "secret list"),
        ("set key", "MM-3881", "`mintmark secret rotate NAME < FILE`"),
    ] {
        let said = test.shell(&format!("! echo a | mintmark secret {line}"));
        assert!(said.contains(code) && said.contains(advice), "{said}");
    }
    let said = test.shell("echo a | mintmark secret update key --owner me");
    assert!(said.contains("ignores standard input"), "{said}");
}

fn check_the_terminal(test: &WorkloadSecretTest) {
    let shown = test.on_terminal("secret get key --value", "");
    assert!(
        shown.starts_with("2 ") && shown.contains("MM-3882"),
        "{shown}"
    );
    let typed = test.on_terminal("secret rotate key", "typo\x15hunter3\x7f2\r");
    assert!(
        typed.starts_with("0 ") && !typed.contains("hunter"),
        "{typed}"
    );
    for (keys, why) in [
        ("hunter\rsecond line", "more than one line"),
        ("hunter\x1b[D\r", "control character"),
    ] {
        let refused = test.on_terminal("secret rotate key", keys);
        assert!(
            refused.starts_with("2 ") && refused.contains(why),
            "{refused}"
        );
    }
    let shown = test.on_terminal("secret get key --value", "");
    assert_eq!(shown, "0 hunter2\r\n\n");
}

#[test]
fn a_file_is_removed_if_its_secret_was_deleted_while_the_agent_was_down() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let machine = Machine::at(cluster.directory());
    let id = cluster.endpoints().workload_spiffe_id.clone();
    machine.runs(&format!(
        "echo {FIRST} | mintmark secret create db && mintmark secret allow db {id}"
    ));
    let note = cluster.directory().join("secret-path");
    let _program = machine.starts(&format!(
        "mintmark run --secret-file F=db -- sh -c 'echo $F >{0}.new; mv {0}.new {0}; while test -e $F; do sleep 1; done'",
        note.display()
    ));
    let path = wait::wait_until("the program has its file", PATIENCE, || {
        std::fs::read_to_string(&note).ok()
    });
    let file = Path::new(path.trim());
    cluster.stop("agent");
    machine.runs("mintmark secret delete db");
    assert!(file.exists(), "an unreachable agent is not a withdrawal");
    cluster.start("agent");
    wait::wait_until("the file is removed", PATIENCE, || {
        (!file.exists()).then_some(())
    });
}

#[test]
fn explain_shows_the_path_to_a_secret_and_to_an_identity() {
    let test = WorkloadSecretTest::new();
    test.dev
        .json(&["secret", "put", "db", "--file", &test.file(FIRST)]);
    let explain = ["explain", "--secret", "db"];
    assert!(printed(&test.dev.run(&explain)).starts_with("no path leads to db"));
    test.allow("db");
    let endpoints = test.dev.endpoints();
    let (node, id) = (endpoints.node_alias(), endpoints.workload_spiffe_id);
    test.dev.json(&["token", "generate", "--spiffe-id", &node]);

    let report = test.dev.json(&explain);
    let paths = report["paths"].as_array().unwrap();
    let kinds = paths
        .iter()
        .map(|path| path["origin"]["kind"].as_str().unwrap());
    assert_eq!(
        BTreeSet::from_iter(kinds),
        ["agent", "join-token"].into(),
        "{report}"
    );
    for path in paths {
        let last = path["steps"].as_array().unwrap().last().unwrap();
        assert_eq!(last["spiffe_id"], id.as_str(), "{report}");
    }
    let text = printed(&test.dev.run(&["explain", "--who-can-obtain", &node]));
    assert!(
        text.contains("can access: secret db") && text.contains("unused join token"),
        "{text}"
    );
    let yaml = printed(
        &test
            .dev
            .run(&["explain", "--who-can-obtain", &id, "-o", "yaml"]),
    );
    assert!(yaml.contains("origin:"), "{yaml}");
    let mistyped = format!("{id}x");
    for [flag, name] in [["--secret", "other"], ["--who-can-obtain", &mistyped]] {
        let unknown = test.dev.run(&["explain", flag, name]);
        assert_eq!(unknown.status.code(), Some(3), "{unknown:?}");
    }
}
