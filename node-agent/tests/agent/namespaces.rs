//! Workloads in other mount and user namespaces: their view of files and users must not determine
//! their identity.

use std::{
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
#[ignore = "needs namespaces: run `.ci/full privileged`"]
async fn a_program_that_its_user_mounts_over_another_does_not_get_the_others_identity() {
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
#[ignore = "needs namespaces: run `.ci/full privileged`"]
async fn a_program_that_is_started_through_another_processs_mounts_has_no_path() {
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
#[ignore = "needs namespaces: run `.ci/full privileged`"]
async fn a_service_with_mounts_of_its_own_keeps_its_path_while_it_is_upgraded() {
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
#[ignore = "needs namespaces: run `.ci/full privileged`"]
async fn root_in_a_user_namespace_is_not_attested_as_root() {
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
