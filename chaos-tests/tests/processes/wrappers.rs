//! `run`, `exchange` and `dev --exec` are compared with running their command directly.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::cell::Cell;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::cluster::current_uid;
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::{binary, wait};
use mintmark_governance::testing::TokenSigner;
use mintmark_identity::clock::{Clock as _, SystemClock};
use serde_json::json;

const PATIENCE: Duration = Duration::from_secs(60);
const DIRECT: &str = "";
const RUN_IN_PLACE: &str = "mintmark run --secret SECRET=db --";
const RUN: &str = "mintmark run --secret-file SECRET=db --";
const EXCHANGE: &str = "mintmark exchange --";
const DEV: &str = "mintmark dev --exec --";
const WRAPPERS: [&str; 4] = [RUN_IN_PLACE, RUN, EXCHANGE, DEV];
/// Keeps a script responsive to signals, and ends it if a test fails.
const IDLE: &str = "tick=0; while [ $((tick += 1)) -le 1200 ]; do sleep 0.05; done";

/// A cluster in which each wrapper can start its command.
struct Wrappers {
    dev: DevCluster,
    signer: TokenSigner,
    tokens: Cell<u32>,
    home: tempfile::TempDir,
}

impl Wrappers {
    fn new() -> Self {
        let dev = DevCluster::start(&["--trust-domain", "example.org"]);
        let (home, signer) = (tempfile::tempdir().unwrap(), TokenSigner::new("ci"));
        let file = |name: &str, content: &[u8]| {
            let path = home.path().join(name);
            std::fs::write(&path, content).unwrap();
            path.to_str().unwrap().to_owned()
        };
        dev.json(&["secret", "put", "db", "--file", &file("db", b"hunter2")]);
        dev.json(&["secret", "allow", "db", &dev.endpoints().workload_spiffe_id]);
        let keys = file("keys.json", &signer.key_set());
        let issuer = dev.json(&["issuer", "add", "github", "--keys", &keys]);
        let parent = issuer["parent_id"].as_str().unwrap();
        let create = ["entry", "create", "--parent-id", parent];
        let id = ["--spiffe-id", "spiffe://example.org/ci"];
        dev.json(&[&create[..], &id, &["--selector", "github:repository_id:1"]].concat());
        Self {
            dev,
            signer,
            tokens: Cell::new(0),
            home,
        }
    }

    /// Builds a command from words that are separated by spaces. It starts with default signal actions.
    fn command(&self, words: &str) -> Command {
        self.tokens.set(self.tokens.get() + 1);
        let now = SystemClock.now().unix_secs();
        let token = self.signer.sign(&json!({
            "iss": "https://token.actions.githubusercontent.com", "aud": "mintmark:example.org",
            "sub": "repo:a/b:ref:refs/heads/main", "iat": now, "exp": now + 300,
            "jti": self.tokens.get().to_string(), "repository_id": "1", "event_name": "push",
        }));
        let binary = binary::mintmark_binary();
        let path = format!("{}:/usr/bin:/bin", binary.parent().unwrap().display());
        let mut command = Command::new("/usr/bin/env");
        command
            .arg("--default-signal")
            .args(words.split_whitespace())
            .env_clear()
            .env("PATH", path)
            .env("MINTMARK_DIR", self.dev.directory())
            .env("MINTMARK_ID_TOKEN", token)
            .current_dir(self.home.path())
            .stdin(Stdio::null());
        command
    }

    fn script(&self, prefix: &str, script: &str) -> Command {
        let mut command = self.command(prefix);
        command.args(["sh", "-c", script]);
        command
    }

    /// Asserts that each wrapper gives the same output and status as no wrapper, and returns those.
    fn compare(&self, build: impl Fn(&str) -> Command) -> Output {
        let direct = build(DIRECT).output().unwrap();
        for wrapper in WRAPPERS {
            let wrapped = build(wrapper).output().unwrap();
            assert_eq!(
                (wrapped.status, &wrapped.stdout),
                (direct.status, &direct.stdout),
                "{wrapper}: {wrapped:?}, but directly: {direct:?}"
            );
        }
        direct
    }
}

/// A running command whose output is read line by line.
struct Job {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Job {
    fn start(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().unwrap().unwrap()
    }

    /// Skips output up to a line that ends with the text.
    fn shows(&mut self, text: &str) {
        let mut seen = Vec::new();
        let found = self.lines.by_ref().map(Result::unwrap).any(|line| {
            seen.push(line.clone());
            line.trim_end().ends_with(text)
        });
        assert!(found, "no {text:?} in {seen:#?}");
    }

    fn types(&mut self, keys: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(keys.as_bytes()).unwrap();
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn is_running(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn a_command_inherits_signal_actions_masks_and_descriptors() {
    let test = Wrappers::new();
    let show = "env --list-signal-handling true 2>&1";
    let unusual = "env --ignore-signal=HUP,INT,PIPE,CHLD,RTMIN --block-signal=TERM,CHLD,USR1";
    let [usual, unusual] = ["", unusual].map(|before| {
        test.compare(|wrapper| test.script("", &format!("exec {before} {wrapper} {show}")))
    });
    assert_ne!(usual.stdout, unusual.stdout);

    let list = "for n in 0 1 2 3 4 5 6 7 8 9 10 11 12; do test -e /proc/$$/fd/$n && echo $n; done";
    let open = test.compare(|wrapper| {
        test.script("", &format!("exec {wrapper} sh -c '{list}' <&- 2>&- 7>&1"))
    });
    assert!(open.stdout.starts_with(b"1\n"), "{open:?}");
}

#[test]
fn dev_reports_a_servers_exit_although_it_inherits_an_ignored_sigchld() {
    let directory = tempfile::tempdir().unwrap();
    let run = || {
        Command::new("env")
            .arg("--ignore-signal=CHLD")
            .arg(binary::mintmark_binary())
            .args(["dev", "--dir"])
            .arg(directory.path())
            .args(["--exec", "--", "true"])
            .output()
            .unwrap()
    };
    assert!(run().status.success());
    let config = directory.path().join("config/server-1.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(config, text + "unknown_key = 1\n").unwrap();
    let error = String::from_utf8(run().stderr).unwrap();
    assert!(error.contains("server-1 exited"), "{error}");
}

#[test]
fn the_exit_status_is_the_commands() {
    let test = Wrappers::new();
    for (command, code) in [("./missing", 127), ("./db", 126)] {
        let direct = test.compare(|wrapper| test.command(&format!("{wrapper} {command}")));
        assert_eq!(direct.status.code(), Some(code));
    }
    for (script, signal) in [
        ("exit 143", None),
        ("kill -INT $$", Some(2)),
        ("kill -40 $$", Some(40)),
    ] {
        let direct = test.compare(|wrapper| test.script(wrapper, script));
        assert_eq!(direct.status.signal(), signal);
    }
}

#[test]
fn arguments_and_variables_are_bytes_and_unused_ones_do_not_matter() {
    let test = Wrappers::new();
    let bytes = OsStr::from_bytes(b"caf\xe9");
    let unused = "XDG_RUNTIME_DIR XDG_CONFIG_HOME HOME TMPDIR BAO_ADDR BAO_CACERT VAULT_ADDR \
                  MINTMARK_SERVER MINTMARK_CONTEXT MINTMARK_IDENTITY MINTMARK_AGENT_SOCKET HTTPS_PROXY";
    for value in [OsStr::new(""), OsStr::new("/proc/1"), bytes] {
        let direct = test.compare(|wrapper| {
            let mut command = test.script(wrapper, "printf '%s|' \"$0\" \"$1\" \"$TMPDIR\"");
            command.args([bytes, OsStr::new("")]);
            command.envs(unused.split_whitespace().map(|name| (name, value)));
            let empty = ["MINTMARK_PIN", "MINTMARK_TRUST_DOMAIN"];
            command.envs(empty.map(|name| (name, "")));
            command
        });
        assert!(direct.stdout.starts_with(b"caf\xe9||"), "{direct:?}");
    }
    let binary = binary::mintmark_binary();
    let without_path = format!("env -u PATH {} dev --exec -- true", binary.display());
    assert!(test.command(&without_path).status().unwrap().success());
}

#[test]
fn files_are_not_stored_in_another_users_runtime_directory() {
    let test = Wrappers::new();
    let foreign = tempfile::tempdir_in("/dev/shm").unwrap();
    // Only root can give a directory away, and can then still write to it.
    if std::os::unix::fs::chown(foreign.path(), Some(4242), None).is_err() {
        let read_only = std::os::unix::fs::PermissionsExt::from_mode(0o500);
        std::fs::set_permissions(foreign.path(), read_only).unwrap();
    }
    let listed = test.compare(|wrapper| {
        let mut command = test.script(wrapper, "ls \"$XDG_RUNTIME_DIR\"");
        command.env("XDG_RUNTIME_DIR", foreign.path());
        command
    });
    assert!(listed.status.success() && listed.stdout.is_empty());
}

#[test]
fn signals_reach_the_command_which_decides_when_to_exit() {
    let test = Wrappers::new();
    let signals = [
        "HUP", "INT", "QUIT", "TERM", "USR2", "ALRM", "ABRT", "TSTP", "TTIN", "TTOU", "WINCH", "37",
    ];
    let traps = signals.map(|name| format!("trap 'echo {name}' {name}; "));
    let script = format!(
        "{}trap 'exit 9' USR1; echo $SECRET$MINTMARK_SVID_DIR; {IDLE}",
        traps.concat()
    );
    for wrapper in [DIRECT, RUN, EXCHANGE, DEV] {
        let mut job = Job::start(test.script(wrapper, &script));
        let files = PathBuf::from(job.line());
        for name in signals {
            send_signal(job.child.id(), name);
            assert_eq!(job.line(), name, "{wrapper}");
        }
        send_signal(job.child.id(), "USR1");
        assert_eq!(job.child.wait().unwrap().code(), Some(9), "{wrapper}");
        assert!(!files.exists(), "{wrapper}");
    }
}

#[test]
fn a_command_can_close_its_output_and_dies_with_its_wrapper() {
    let test = Wrappers::new();
    for wrapper in [DIRECT, RUN, EXCHANGE] {
        let files = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut command = test.script(wrapper, "echo $$; exec sleep 600 >&-");
        command.env("XDG_RUNTIME_DIR", files.path());
        let mut job = Job::start(command);
        let pid = job.line();
        assert!(job.lines.next().is_none() && is_running(&pid), "{wrapper}");
        job.child.kill().unwrap();
        wait::wait_until("the command is killed", PATIENCE, || {
            (!is_running(&pid)).then_some(())
        });
    }
}

#[test]
fn a_command_is_a_job_of_an_interactive_shell() {
    let test = Wrappers::new();
    // Not a shell script: shells can lose a SIGINT that closely follows another.
    let script = r#"$| = 1;
        $SIG{INT} = sub { print "interrupt ", ++$count, "\n" };
        $SIG{USR1} = sub { print "got ", scalar <STDIN>; exit 5 };
        open PIDS, ">pids"; print PIDS getppid(), " $$"; close PIDS;
        print "started\n";
        select undef, undef, undef, 0.05 for 1 .. 1200;"#;
    std::fs::write(test.home.path().join("job"), script).unwrap();
    // Each shell has one token to exchange.
    let start_shell = || {
        let mut terminal = test.command("timeout 120 script --quiet --flush /dev/null --command");
        terminal.arg("exec bash --norc --noediting -i +o history");
        Job::start(terminal)
    };
    for wrapper in [DIRECT, RUN, EXCHANGE, DEV] {
        let mut shell = start_shell();
        shell.types(&format!("{wrapper} perl job\n"));
        shell.shows("started");
        let pids = std::fs::read_to_string(test.home.path().join("pids")).unwrap();
        let mut pids = pids.split_whitespace().map(|pid| pid.parse().unwrap());
        let job: u32 = pids.nth(usize::from(wrapper == DIRECT)).unwrap();

        shell.types("\x03");
        shell.shows("interrupt 1");
        // The kernel merges a signal with a pending one of the same number.
        wait::wait_until("the job has no pending signal", PATIENCE, || {
            let status = std::fs::read_to_string(format!("/proc/{job}/status")).unwrap();
            status.contains("ShdPnd:\t0000000000000000").then_some(())
        });
        // A foreground job also gets this signal from other processes.
        send_signal(job, "INT");
        shell.shows("interrupt 2");
        shell.types("\x1a");
        shell.shows("perl job");
        shell.types("echo status $?; fg; echo status $?\n");
        shell.shows("status 148");
        shell.shows("perl job");
        send_signal(job, "USR1");
        shell.types("input\n");
        shell.shows("got input");
        shell.shows("status 5");
        shell.types("exit\n");
        shell.child.wait().unwrap();

        // A nested shell has its own process group, and needs the terminal back after `fg`.
        let mut shell = start_shell();
        shell.types(&format!(
            "LEVEL=inner {wrapper} bash --norc --noediting +o history\n"
        ));
        shell.types("suspend\n");
        shell.types("fg\n");
        shell.types("echo level $LEVEL; exit\nexit\n");
        shell.shows("level inner");
        shell.child.wait().unwrap();
    }
}

#[test]
fn pausing_only_the_command_does_not_stop_its_wrapper() {
    let test = Wrappers::new();
    let script = "(until grep -q 'T (stopped)' /proc/$$/status; do sleep 0.05; done
                   sleep 0.3; kill -CONT $$) & kill -STOP $$; exit 7";
    std::fs::write(test.home.path().join("job"), script).unwrap();
    let mut terminal = test.command("timeout -s KILL 60 script -q --return /dev/null --command");
    terminal.arg(format!("exec {RUN} sh job"));
    let mut job = Job::start(terminal);
    assert_eq!(job.child.wait().unwrap().code(), Some(7));
}

#[test]
#[ignore = "needs namespaces: run `.ci/full privileged`"]
fn process_1_reaps_orphans() {
    let map_root = match current_uid().to_string().as_str() {
        "0" => "",
        _ => "--map-current-user",
    };
    let unshare = format!("unshare {map_root} --pid --fork --mount-proc");
    let test = Wrappers::new();
    let script = "orphan=$(sleep 0.1 >/dev/null & echo $!)
                  for n in $(seq 600); do test -e /proc/$orphan || kill -TERM $$; sleep 0.1; done";
    for wrapper in [RUN, EXCHANGE, DEV] {
        let mut command = test.script(&format!("{unshare} {wrapper}"), script);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(143), "{wrapper}: {output:?}");
    }
}

#[test]
fn a_secret_file_is_removed_when_its_agent_is_banned() {
    let test = Wrappers::new();
    let mut job = Job::start(test.script(RUN, "echo $SECRET; read -r line"));
    let file = job.line();
    assert_eq!(std::fs::read(&file).unwrap(), b"hunter2");
    let agent = test.dev.run(&["agent", "list", "-o", "name"]).stdout;
    let agent = String::from_utf8(agent).unwrap();
    test.dev.json(&["agent", "ban", agent.trim()]);
    wait::wait_until("the file is removed", PATIENCE, || {
        (!Path::new(&file).exists()).then_some(())
    });
    job.types("done\n");
    assert!(job.child.wait().unwrap().success());
}
