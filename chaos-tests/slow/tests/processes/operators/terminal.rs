//! A cluster that a person started at a terminal: Ctrl-C there, and a terminal that closes.

use std::io::Write as _;
use std::process::{Child, Command, Stdio};

use chaos_tests::real_processes::operator::{PATIENCE, code, complaint};
use chaos_tests::real_processes::{binary, wait};

/// `mintmark dev` at a terminal of its own (script(1)), and whose temporary files are ours to see.
struct Terminal {
    script: Child,
    directory: tempfile::TempDir,
}

impl Terminal {
    fn run(arguments: &str) -> Self {
        let directory = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
        std::fs::create_dir(directory.path().join("tmp")).unwrap();
        // Whoever runs the tests may ignore hang-ups (nohup(1)); whom a terminal starts does not.
        let script = Command::new("env")
            .args(["--default-signal=HUP,INT", "script"])
            .args(["--quiet", "--return", "--flush", "--command"])
            .arg(format!("exec \"$MINTMARK\" dev {arguments}"))
            .arg(directory.path().join("shown"))
            .env("MINTMARK", binary::mintmark_binary())
            .env("TMPDIR", directory.path().join("tmp"))
            .env("ENOUGH", directory.path().join("enough"))
            .env_remove("XDG_RUNTIME_DIR")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self { script, directory }
    }

    fn shows(&self, text: &str) {
        wait::wait_until(text, PATIENCE, || {
            let shown = std::fs::read(self.directory.path().join("shown")).unwrap_or_default();
            String::from_utf8_lossy(&shown).contains(text).then_some(())
        });
    }

    fn ctrl_c(&mut self) {
        let keys = self.script.stdin.as_mut().unwrap();
        keys.write_all(b"\x03").unwrap();
        keys.flush().unwrap();
    }

    fn leaves_nothing(&self) {
        wait::wait_until("the cluster removes its files", PATIENCE, || {
            let left = std::fs::read_dir(self.directory.path().join("tmp"));
            left.unwrap().next().is_none().then_some(())
        });
    }
}

#[test]
fn ctrl_c_is_the_commands_alone_and_a_cluster_stays_as_long_as_it() {
    let script = r#"--exec -- sh -c '
        n=0; trap "n=\$((n+1)); echo heard \$n" INT
        echo listening
        while [ ! -e "$ENOUGH" ]; do sleep 0.1; done
        exit 5'"#;
    let mut terminal = Terminal::run(script);
    terminal.shows("listening");
    for heard in ["heard 1", "heard 2"] {
        terminal.ctrl_c();
        terminal.shows(heard);
    }
    std::fs::write(terminal.directory.path().join("enough"), "").unwrap();
    let status = terminal.script.wait().unwrap();
    assert_eq!(status.code(), Some(5));
    terminal.leaves_nothing();
}

#[test]
fn a_terminal_that_closes_ends_its_cluster_and_leaves_no_key_behind() {
    let mut terminal = Terminal::run("");
    terminal.shows("Press Ctrl-C to stop.");
    terminal.script.kill().unwrap();
    terminal.script.wait().unwrap();
    terminal.leaves_nothing();
}

#[test]
fn a_cluster_under_nohup_outlives_its_terminal() {
    let hang_up = "kill -HUP $PPID; sleep 1; mintmark x509 fetch -o json";
    let output = Command::new("sh")
        .args(["-c", "trap '' HUP; exec \"$@\"", "sh"])
        .arg(binary::mintmark_binary())
        .args(["dev", "--exec", "--", "sh", "-c", hang_up])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert_eq!(code(&output), 0, "{}", complaint(&output));
}
