//! Workloads in other mount and user namespaces: their view of files and users must not determine
//! their identity.
//!
//! The tests make namespaces. Where the machine does not allow that they say so and pass, and fail with
//! `MINTMARK_REQUIRE_FAULTS=1`.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use mintmark_proto::mintmark::agentadmin::v1::{
    ExplainRequest, agent_admin_client::AgentAdminClient, explain_request::Target,
};
use node_agent::workload::{
    attestor::{AttestationSlot, AttestedProcess, WorkloadAttestor},
    unix::{UnixAttestor, UnixOptions},
};

use crate::{
    attestation::{attestor, selector},
    child::{self, Staying},
    harness::{Bed, entry_for, my_uid, within},
};

/// Whether this machine lets its users have mounts of their own.
fn is_possible(test: &str) -> bool {
    let made = Command::new("unshare").args(["-rm", "true"]).output();
    let reason = match made {
        Ok(made) if made.status.success() => return true,
        Ok(made) => String::from_utf8_lossy(&made.stderr).trim().to_owned(),
        Err(error) => format!("unshare: {error}"),
    };
    let is_required = std::env::var("MINTMARK_REQUIRE_FAULTS").as_deref() == Ok("1");
    assert!(!is_required, "{test} cannot run here: {reason}");
    // Not `eprintln!`, which the test harness shows of failed tests only.
    let _ = writeln!(std::io::stderr(), "\n*** SKIPPED {test}: {reason}\n");
    false
}

/// Arguments for a shell that keeps running, as [`Staying`] expects.
const STAY: [&str; 2] = ["-c", "echo child says here; read line"];

/// Runs `program` in a new namespace, with `own` bind-mounted over it.
fn disguised(own: &Path, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    let script = r#"mount --bind "$1" "$2" && shift && exec "$@""#;
    command.args(["-rm", "sh", "-c", script, "sh"]);
    command.arg(own).arg(program);
    command
}

/// A shell of its own. Another process copies it: see `copy_program`.
pub fn shell(folder: &Path, name: &str) -> PathBuf {
    let folder = folder.canonicalize().unwrap().join(name);
    std::fs::create_dir(&folder).unwrap();
    let shell = folder.join("sh");
    let mut copy = Command::new("cp");
    let copied = copy.arg("-L").arg("/bin/sh").arg(&shell).status();
    assert!(copied.unwrap().success());
    shell
}

/// Starts a shell that stays.
pub async fn start(mut command: Command) -> Staying {
    command.args(STAY).stdout(Stdio::piped());
    Staying::start(command).await
}

async fn look(attestor: &UnixAttestor, pid: u32) -> AttestedProcess {
    attestor
        .attest(pid, AttestationSlot::default())
        .await
        .unwrap()
}

fn has_path(found: &AttestedProcess, path: &Path) -> bool {
    let path = selector(format!("unix:path:{}", path.display()));
    found.selectors.contains(&path)
}

fn why_no_path(found: &AttestedProcess) -> &str {
    let mut missing = found.unreadable.iter();
    &missing.find(|u| u.selector == "unix:path").unwrap().reason
}

#[tokio::test]
async fn a_program_that_its_user_mounts_over_another_does_not_get_the_others_identity() {
    if !is_possible("a_program_that_its_user_mounts_over_another_does_not_get_the_others_identity")
    {
        return;
    }
    let bed = Bed::new().await;
    let folder = bed.dir.path();
    let (program, own) = (shell(folder, "program"), shell(folder, "own"));
    let uid = format!("unix:uid:{}", my_uid());
    let path = format!("unix:path:{}", program.display());
    bed.world
        .put_entry(entry_for("program", "/program", &[&uid, &path]));
    let _agent = bed.start().await;
    let explain = async |process: &Staying| {
        let mut admin = AgentAdminClient::new(bed.admin_channel());
        let target = Some(Target::Pid(i32::try_from(process.id()).unwrap()));
        let explained = within(admin.explain(ExplainRequest { target })).await;
        explained.unwrap().into_inner()
    };
    let process = start(Command::new(&program)).await;
    assert_eq!(explain(&process).await.matches.len(), 1);

    let me = std::env::current_exe().unwrap();
    let disguise = child::acting(disguised(&me, &program), "fetch", &bed.socket());
    assert_eq!(child::say(disguise).await, ["PermissionDenied"]);

    let process = start(disguised(&own, &program)).await;
    let link = std::fs::read_link(format!("/proc/{}/exe", process.id())).unwrap();
    assert_eq!(link, program, "the kernel tells what the process sees");
    let explained = explain(&process).await;
    assert!(explained.matches.is_empty(), "{explained:?}");
    assert_eq!(format!("unix:{}", explained.near[0].missing[0].value), path);
    let mut unreadable = explained.unreadable.iter();
    let why = unreadable.find(|u| u.selector == "unix:path").unwrap();
    assert!(why.reason.contains("has different mounts"), "{why:?}");
}

#[tokio::test]
async fn a_program_that_is_started_through_another_processs_mounts_has_no_path() {
    if !is_possible("a_program_that_is_started_through_another_processs_mounts_has_no_path") {
        return;
    }
    let folder = tempfile::TempDir::with_prefix("mm").unwrap();
    let folder = folder.path();
    let (program, own) = (shell(folder, "program"), shell(folder, "own"));
    let helper = start(disguised(&own, &program)).await;
    // This one is in the agent's own namespace.
    let through = format!("/proc/{}/root{}", helper.id(), program.display());
    let process = start(Command::new(through)).await;
    for is_deleted in [false, true] {
        if is_deleted {
            std::fs::remove_file(&own).unwrap();
        }
        let found = look(&attestor(UnixOptions::default()), process.id()).await;
        assert!(!has_path(&found, &program), "{found:?}");
        assert!(!why_no_path(&found).is_empty());
    }
}

#[tokio::test]
async fn a_service_with_mounts_of_its_own_keeps_its_path_while_it_is_upgraded() {
    if !is_possible("a_service_with_mounts_of_its_own_keeps_its_path_while_it_is_upgraded") {
        return;
    }
    let folder = tempfile::TempDir::with_prefix("mm").unwrap();
    let folder = folder.path();
    let (program, new) = (shell(folder, "program"), shell(folder, "new"));
    let mut command = Command::new("unshare");
    command.arg("-rm").arg(&program);
    let service = start(command).await;
    let agent = attestor(UnixOptions::default());
    assert!(has_path(&look(&agent, service.id()).await, &program));
    std::fs::rename(&new, &program).unwrap();
    assert!(has_path(&look(&agent, service.id()).await, &program));
    // An agent that is started only now cannot know where the file was.
    let found = look(&attestor(UnixOptions::default()), service.id()).await;
    assert!(!has_path(&found, &program));
    let why = why_no_path(&found);
    assert!(why.contains("restart the process"), "{why}");
}

#[tokio::test]
async fn who_is_root_in_a_user_namespace_of_his_own_is_not_root() {
    if !is_possible("who_is_root_in_a_user_namespace_of_his_own_is_not_root") {
        return;
    }
    let mut command = Command::new("unshare");
    command.args(["-r", "sh"]).current_dir("/");
    let uid = if my_uid() == 0 { 4_242 } else { my_uid() };
    if my_uid() == 0 {
        command.uid(uid).gid(uid);
    }
    let process = start(command).await;
    let found = look(&attestor(UnixOptions::default()), process.id()).await;
    let has = |text: &str| found.selectors.contains(&selector(text.to_owned()));
    assert!(has(&format!("unix:uid:{uid}")), "{found:?}");
    assert!(!has("unix:uid:0") && !has("unix:user:root"), "{found:?}");
}
