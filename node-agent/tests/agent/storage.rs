//! The agent repairs its state directories, and reports the problems that it cannot repair.

use std::{
    fs,
    path::{Path, PathBuf},
};

use node_agent::{Agent, RunningAgent, StartError, config::AttestationEvidence};

use crate::harness::{Bed, entry, ids, tick, wait_state, within};

const DAMAGE: [fn(&Path); 3] = [
    |path| fs::remove_file(path).unwrap(),
    |path| fs::write(path, "").unwrap(),
    |path| fs::write(path, "garbage").unwrap(),
];

/// Returns a restarted agent, which has only loaded most of its files.
async fn restarted_agent(bed: &Bed) -> RunningAgent {
    bed.world.put_entry(entry("a", "/a"));
    let agent = bed.start().await;
    wait_state(&agent, |state| state.svids.len() == 1).await;
    crate::lifecycle::key_is_learned(bed).await;
    agent.stop().await;
    bed.start().await
}

/// Lists the directories, so that files added later are tested too.
fn state_files(bed: &Bed) -> Vec<PathBuf> {
    let directories =
        [&bed.config.data_dir, &bed.config.keys_dir].map(|path| fs::read_dir(path).unwrap());
    let paths = directories
        .into_iter()
        .flatten()
        .map(|file| file.unwrap().path());
    let files =
        Vec::from_iter(paths.filter(|path| path.extension().is_some_and(|kind| kind != "tmp")));
    assert!(files.len() >= 6, "{files:?}");
    files
}

async fn storage_problem(agent: &RunningAgent) -> String {
    agent.check_storage().await.unwrap_or_default()
}

async fn wait_until_restored(agent: &RunningAgent, file: &Path) {
    let is_restored = || fs::read(file).is_ok_and(|content| !b"garbage".starts_with(&content));
    within(async {
        while !(storage_problem(agent).await.is_empty() && is_restored()) {
            tick().await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn every_deleted_or_damaged_file_and_directory_is_restored_from_memory() {
    let mut bed = Bed::new().await;
    let agent = restarted_agent(&bed).await;
    bed.stop_server().await;
    let files = state_files(&bed);
    for file in &files {
        let permissions = fs::metadata(file).unwrap().permissions();
        for damage in DAMAGE {
            damage(file);
            wait_until_restored(&agent, file).await;
            assert_eq!(fs::metadata(file).unwrap().permissions(), permissions);
        }
    }
    fs::remove_dir_all(&bed.config.data_dir).unwrap();
    fs::remove_dir_all(&bed.config.keys_dir).unwrap();
    for file in &files {
        wait_until_restored(&agent, file).await;
    }
    let second = Agent::start(bed.host(), bed.config.clone()).await;
    assert!(matches!(second, Err(StartError::DataDirInUse { .. })));
    agent.stop().await;
    bed.config.evidence = AttestationEvidence::None;
    let _agent = bed.start().await;
    assert_eq!(ids(&bed.first_x509().await.unwrap()).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_start_replaces_every_damaged_file_except_the_identity() {
    let bed = Bed::new().await;
    restarted_agent(&bed).await.stop().await;
    let mut files = state_files(&bed);
    files.retain(|file| file.file_stem().unwrap() != "agent");
    for file in &files {
        fs::write(file, "garbage").unwrap();
        let agent = bed.start().await;
        // Unlike the fake, a real server starts every stream with an update.
        bed.world.republish_bundle();
        wait_until_restored(&agent, file).await;
        wait_state(&agent, |state| state.svids.len() == 1).await;
        agent.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_path_that_would_break_the_next_start_is_reported_until_it_is_writable() {
    let bed = Bed::new().await;
    let agent = restarted_agent(&bed).await;
    for name in ["lock", "agent.json"] {
        let path = bed.config.data_dir.join(name);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let problem = storage_problem(&agent).await;
        assert!(problem.contains(path.to_str().unwrap()), "{problem}");
        bed.first_x509().await.unwrap();
        fs::remove_dir(&path).unwrap();
        assert_eq!(storage_problem(&agent).await, "");
        assert!(path.is_file());
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_join_token_in_the_data_directory_is_not_restored() {
    let mut bed = Bed::new().await;
    let token = bed.config.data_dir.join("token");
    fs::create_dir_all(&bed.config.data_dir).unwrap();
    fs::write(&token, crate::fake_server::TOKEN).unwrap();
    bed.config.evidence = AttestationEvidence::JoinTokenFile(token.clone());
    let agent = bed.start().await;
    fs::remove_file(&token).unwrap();
    assert_eq!(storage_problem(&agent).await, "");
    assert!(!token.exists());
}

#[tokio::test(start_paused = true)]
async fn the_files_of_an_agent_that_took_over_the_directory_are_not_overwritten() {
    let bed = Bed::new().await;
    let agent = restarted_agent(&bed).await;
    let lock_file = bed.config.data_dir.join("lock");
    let key = bed.config.keys_dir.join("agent.key");
    fs::remove_file(&lock_file).unwrap();
    let successor = bed.host().disk.lock_exclusive(&lock_file).unwrap();
    fs::write(&key, "the successor's key").unwrap();
    let problem = storage_problem(&agent).await;
    assert!(problem.contains("taken over"), "{problem}");

    // The successor must also be able to restart.
    drop(successor);
    assert!(storage_problem(&agent).await.contains("taken over"));
    let _restarted = bed.host().disk.lock_exclusive(&lock_file).unwrap();
    assert_eq!(fs::read(&key).unwrap(), b"the successor's key");
    bed.first_x509().await.unwrap();
}
