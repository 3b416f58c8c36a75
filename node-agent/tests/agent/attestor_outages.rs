//! The `unix` attestor and SDS while the user database or the executable's file system fails.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use mintmark_runtime::{Host, accounts::UserAccount, unix::UnixPeer};
use node_agent::{
    Agent,
    workload::{
        WorkloadAttestors,
        executable::Executable,
        lookups::{Lookup, Lookups},
        path_lookup::{Device, ResolvedPath},
        procfs::{FileId, OverflowIds, ProcessIds, ProcessInfo},
        unix::{UnixAttestor, UnixOptions},
    },
};
use parking_lot::Mutex;

use crate::{
    attestation::selector,
    harness::{Bed, entry_for, my_gid, my_uid, within},
    sds::{Envoy, request},
};

#[derive(Clone, Copy, Default, Debug)]
enum Database {
    #[default]
    Healthy,
    Failing,
    Empty,
}

/// A node on which executables cannot be read. Locking `database` makes lookups hang.
#[derive(Default, Debug)]
struct Node {
    database: tokio::sync::Mutex<Database>,
    groups: Mutex<Vec<u32>>,
}

impl ProcessInfo for Node {
    fn ids(&self, _pid: u32) -> io::Result<ProcessIds> {
        Ok(ProcessIds {
            uid: my_uid(),
            gid: my_gid(),
            groups: self.groups.lock().clone(),
        })
    }
    fn started_at(&self, _pid: u32) -> io::Result<u64> {
        Ok(0)
    }
    fn overflow_ids(&self) -> io::Result<OverflowIds> {
        Ok(OverflowIds::default())
    }
    fn executable(&self, _pid: u32) -> io::Result<Executable> {
        Err(io::ErrorKind::TimedOut.into())
    }
    fn resolve_path(&self, _path: &Path, _device: Device) -> io::Result<ResolvedPath> {
        Err(io::ErrorKind::TimedOut.into())
    }
    fn executable_id(&self, _pid: u32) -> io::Result<FileId> {
        Err(io::ErrorKind::TimedOut.into())
    }
    fn open_executable(&self, _pid: u32) -> io::Result<Box<dyn io::Read + Send>> {
        Err(io::ErrorKind::TimedOut.into())
    }
    fn user(&self, uid: u32) -> io::Result<Option<UserAccount>> {
        match *self.database.blocking_lock() {
            Database::Healthy => Ok(Some(UserAccount {
                name: "web".to_owned(),
                uid,
                gid: uid,
            })),
            Database::Failing => Err(io::ErrorKind::ConnectionRefused.into()),
            Database::Empty => Ok(None),
        }
    }
    fn group_names(&self, _gids: &[u32]) -> io::Result<BTreeMap<u32, String>> {
        Ok(BTreeMap::new())
    }
}

fn node() -> (Arc<Node>, WorkloadAttestors) {
    let node = Arc::new(Node::default());
    let unix = UnixAttestor::new(Host::os().disk, node.clone(), UnixOptions::default());
    (node, WorkloadAttestors::new(vec![Box::new(unix)]))
}

#[tokio::test]
async fn a_user_name_outlasts_an_outage_unless_the_process_changes() {
    let (node, attestors) = node();
    let peer = UnixPeer::from_pid(std::process::id()).unwrap();
    let first = attestors.attest_peer(&peer).await.unwrap();
    let keeps_name = async || {
        let again = attestors
            .attest_peer_until(&peer, Some(&first), &Lookups::new(), &|_| true)
            .await;
        again
            .unwrap()
            .selectors
            .contains(&selector("unix:user:web".to_owned()))
    };
    for (state, scope) in [
        (Database::Failing, "unix:user"),
        (Database::Empty, "unix:user:web"),
    ] {
        *node.database.lock().await = state;
        let new = attestors.attest_peer(&peer).await.unwrap();
        let scopes: Vec<&str> = new.unchecked.iter().map(|gap| gap.scope.as_str()).collect();
        assert_eq!(scopes, [scope, "unix:path", "unix:sha256"]);
        assert_eq!(
            new.unlisted_since.contains_key(scope),
            matches!(state, Database::Empty)
        );
        assert!(keeps_name().await);
    }
    let hanging = node.database.lock().await;
    assert!(keeps_name().await);
    drop(hanging);
    node.groups.lock().push(9);
    assert!(!keeps_name().await);
}

#[tokio::test]
async fn a_waiting_sds_stream_is_served_when_the_dependency_returns() {
    let (bed, (node, attestors)) = (Bed::new().await, node());
    let web = entry_for("web", "/web", &["unix:user:web"]);
    bed.world.put_entry(web);
    *node.database.lock().await = Database::Failing;
    let agent = Agent::start_with_attestors(bed.host(), bed.config.clone(), attestors.clone());
    let mut agent = agent.await.unwrap();
    within(agent.wait_until_ready()).await.unwrap();
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    let problem = &attestors.recent_problem;
    within(async {
        while problem.description().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(problem.description().unwrap().contains("user database"));
    *node.database.lock().await = Database::Healthy;
    assert_eq!(envoy.next().await.unwrap().resources.len(), 1);
}

#[tokio::test]
async fn a_deleted_accounts_process_loses_a_name_that_another_account_has_taken() {
    let (node, attestors) = node();
    let peer = UnixPeer::from_pid(std::process::id()).unwrap();
    let first = attestors.attest_peer(&peer).await.unwrap();
    let name = selector("unix:user:web".to_owned());
    let successor = attestors.describe_user(my_uid() + 1).await;
    assert!(successor.selectors.contains(&name));
    *node.database.lock().await = Database::Empty;
    let unneeded = Lookups::new();
    let again = attestors.attest_peer_until(&peer, Some(&first), &unneeded, &|_| false);
    assert!(!again.await.unwrap().selectors.contains(&name));
}

#[tokio::test]
async fn a_skipped_lookup_that_later_fails_is_unchecked_instead_of_absent() {
    let (node, attestors) = node();
    let peer = UnixPeer::from_pid(std::process::id()).unwrap();
    let (all, none) = (Lookups::from(Lookup::ALL), Lookups::new());
    let hanging = node.database.lock().await;
    let first = attestors.attest_peer_until(&peer, None, &all, &|_| false);
    let first = first.await.unwrap();
    assert!(!first.unchecked.iter().any(|gap| gap.covers("unix:user")));
    drop(hanging);
    *node.database.lock().await = Database::Failing;
    let again = attestors.attest_peer_until(&peer, Some(&first), &none, &|_| false);
    let again = again.await.unwrap();
    assert!(again.unchecked.iter().any(|gap| gap.covers("unix:user")));
}

#[tokio::test]
async fn a_waiting_sds_stream_is_served_by_the_first_entry_that_needs_a_lookup() {
    let (bed, (_node, attestors)) = (Bed::new().await, node());
    let agent = Agent::start_with_attestors(bed.host(), bed.config.clone(), attestors);
    let mut agent = agent.await.unwrap();
    within(agent.wait_until_ready()).await.unwrap();
    let mut envoy = Envoy::open(&bed, request(&["default"])).await;
    bed.world
        .put_entry(entry_for("web", "/web", &["unix:user:web"]));
    assert_eq!(envoy.next().await.unwrap().resources.len(), 1);
}
