//! The interface of workload attestors. `workload` binds their results to the connected process.
//!
//! A selector that cannot be determined is reported with a reason, and is never guessed. An [`UnreadableSelector`] is a
//! definite result, and does not match. [`UncheckedSelectors`] are no result at all: the process may still have them.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use mintmark_identity::selector::{Selector, Selectors};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

use super::{
    control_groups::ControlGroups,
    lookups::{Lookup, Lookups},
    path_lookup::Inode,
    procfs::ProcessIds,
    recent_problem::RecentProblem,
};

/// How long a process keeps the selectors of an account or container that is no longer listed. Without a limit, a
/// process that survives the deletion would get renewals forever.
pub const UNLISTED_CARRY_OVER_MAX: Duration = Duration::from_secs(3_600);

/// Selectors that could not be checked, because a dependency failed or has not responded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UncheckedSelectors {
    /// A kind, a name or a whole selector, such as `systemd`, `unix:user` or `unix:user:web`.
    pub scope: String,
    pub reason: String,
}

impl UncheckedSelectors {
    /// Returns true if a selector or a narrower scope is within this scope.
    #[must_use]
    pub fn covers(&self, selector: &str) -> bool {
        is_in_scope(selector, &self.scope)
    }
}

pub(super) fn is_in_scope(selector: &str, scope: &str) -> bool {
    let rest = selector.strip_prefix(scope);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

impl fmt::Display for UncheckedSelectors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot check {} selectors: {}", self.scope, self.reason)
    }
}

/// The kernel's facts about a process from which attestors derive its selectors. `None` marks an unreadable fact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProcessFingerprint {
    pub ids: ProcessIds,
    pub executable: Option<Inode>,
    pub control_groups: Option<ControlGroups>,
}

/// A selector that the process does not get, for a reason that a retry would not change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UnreadableSelector {
    /// The selector's kind or name, such as `unix:path`.
    pub selector: String,
    pub reason: String,
}

/// The result of attesting a process.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct AttestedProcess {
    /// The effective user and group IDs, if the attestor read them.
    pub uid_and_gid: Option<(u32, u32)>,
    /// The UID of the process's pod without separators, if the attestor found one.
    pub pod: Option<String>,
    pub selectors: Selectors,
    pub unreadable: Vec<UnreadableSelector>,
    pub unchecked: Vec<UncheckedSelectors>,
    /// The lookups that no entry needed. The result is incomplete as soon as one does.
    pub skipped: Lookups,
    /// The scopes whose selectors come from an earlier attestation, because they could not be checked now.
    pub carried_over: Vec<UncheckedSelectors>,
    /// When a dependency first omitted the process's account or container, by scope.
    pub unlisted_since: BTreeMap<String, Instant>,
    pub fingerprint: Option<Arc<ProcessFingerprint>>,
    /// Whether an attestor had not finished when this result was taken.
    pub is_provisional: bool,
    /// Whether the kubelet lists the process's pod, but not yet its container.
    pub awaits_container_status: bool,
}

impl AttestedProcess {
    /// Returns the result that stands for an attestor until it responds.
    pub(super) fn pending(kind: &str) -> Self {
        let mut pending = Self {
            is_provisional: true,
            ..Self::default()
        };
        pending.add_unchecked(kind, "the attestor has not responded");
        pending
    }

    /// Returns the result of an attestor that skipped its only lookup.
    #[must_use]
    pub fn skipping(lookup: Lookup) -> Self {
        Self {
            skipped: [lookup].into(),
            ..Self::default()
        }
    }

    /// Adds the selector `kind:name:value`.
    pub fn add(&mut self, kind: &str, name: &str, value: &str) {
        match Selector::new(kind, format!("{name}:{value}")) {
            Ok(selector) => {
                self.selectors.insert(selector);
            }
            Err(error) => self.add_unreadable(format!("{kind}:{name}"), error.to_string()),
        }
    }

    /// Records that the selectors in `scope` could not be checked.
    pub fn add_unchecked(&mut self, scope: impl Into<String>, reason: impl Into<String>) {
        self.unchecked.push(UncheckedSelectors {
            scope: scope.into(),
            reason: reason.into(),
        });
    }

    /// Records that a dependency responded without the account or container, which may be a deletion or an outage.
    pub fn add_unlisted(&mut self, scope: impl Into<String>, reason: impl Into<String>) {
        let scope = scope.into();
        self.unlisted_since.insert(scope.clone(), Instant::now());
        self.add_unchecked(scope, reason);
    }

    /// Adds the findings of another attestor.
    pub fn merge(&mut self, other: Self) {
        self.uid_and_gid = other.uid_and_gid.or(self.uid_and_gid);
        self.pod = other.pod.or(self.pod.take());
        self.fingerprint = other.fingerprint.or(self.fingerprint.take());
        self.selectors.extend(other.selectors);
        self.unreadable.extend(other.unreadable);
        self.unchecked.extend(other.unchecked);
        self.skipped.extend(other.skipped);
        self.unlisted_since.extend(other.unlisted_since);
        self.is_provisional |= other.is_provisional;
        self.awaits_container_status |= other.awaits_container_status;
    }

    /// Takes the unchecked selectors from an earlier attestation of the same process, unless the process has changed
    /// its credentials, executable or cgroups since, or has been unlisted for [`UNLISTED_CARRY_OVER_MAX`].
    pub fn carry_over(&mut self, earlier: &Self) {
        if self.unchecked.is_empty() || self.fingerprint != earlier.fingerprint {
            return;
        }
        self.pod = self.pod.take().or_else(|| earlier.pod.clone());
        for gap in std::mem::take(&mut self.unchecked) {
            // Only another omission ends the carry-over. An outage neither ends it nor restarts the time.
            let first = earlier.unlisted_since.get(&gap.scope);
            let has_expired = self.unlisted_since.contains_key(&gap.scope)
                && first.is_some_and(|since| since.elapsed() >= UNLISTED_CARRY_OVER_MAX);
            let unlisted = earlier.unlisted_since.clone().into_iter();
            self.unlisted_since
                .extend(unlisted.filter(|(scope, _)| gap.covers(scope)));
            if has_expired {
                self.unchecked.push(gap);
                continue;
            }
            let known = earlier.selectors.iter();
            self.selectors
                .extend(known.filter(|one| gap.covers(one.as_str())).cloned());
            let never_checked: Vec<_> = earlier
                .skipped
                .iter()
                .flat_map(|lookup| lookup.scopes())
                .map(|scope| UncheckedSelectors {
                    scope: (*scope).to_owned(),
                    reason: gap.reason.clone(),
                })
                .chain(earlier.unchecked.iter().cloned())
                .collect();
            if never_checked.iter().any(|one| one.covers(&gap.scope)) {
                self.unchecked.push(gap);
            } else {
                let unknown = never_checked.into_iter();
                self.unchecked
                    .extend(unknown.filter(|one| gap.covers(&one.scope)));
                self.carried_over.push(gap);
            }
        }
    }

    /// Records a selector that the process does not get, and the reason.
    pub fn add_unreadable(&mut self, selector: impl Into<String>, reason: impl Into<String>) {
        self.unreadable.push(UnreadableSelector {
            selector: selector.into(),
            reason: reason.into(),
        });
    }
}

/// An error that prevents attesting a process.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AttestError {
    /// The process has exited.
    #[error("the calling process is gone")]
    ProcessExited,
    /// The process has executed a set-user-ID program or dropped privileges since it connected.
    #[error("the calling process has changed its user or group since it connected: reconnect")]
    CredentialsChanged,
    /// The process connected through a pod's socket, but is not known to be in that pod.
    #[error(
        "the socket belongs to another pod, not the caller's: each pod must mount its own volume"
    )]
    SocketOfOtherPod,
    /// Other attestations of this process, or of its pod or user, are still running.
    #[error(
        "timed out attesting the calling process: other processes of the same pod or user are being attested"
    )]
    Busy,
    /// The process is in a PID namespace that the agent cannot see.
    #[error("the calling process is not visible to the agent")]
    OtherPidNamespace,
    /// The process's basic information could not be read.
    #[error("cannot inspect process {pid}: {reason}")]
    Unreadable {
        pid: u32,
        /// The underlying error.
        reason: String,
    },
}

impl AttestError {
    /// Converts an error from reading a process's `/proc` files.
    #[must_use]
    pub fn from_io_error(pid: u32, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::ProcessExited,
            _ => Self::Unreadable {
                pid,
                reason: error.to_string(),
            },
        }
    }
}

/// A reference to a pod by its UID, its key or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodReference {
    /// The UID in Kubernetes format.
    pub uid: Option<String>,
    pub key: Option<PodKey>,
}

impl fmt::Display for PodReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("pod")?;
        if let Some(PodKey { namespace, name }) = &self.key {
            write!(f, " {namespace}/{name}")?;
        }
        self.uid.iter().try_for_each(|uid| write!(f, " {uid}"))
    }
}

/// A pod's namespace and name, which a later pod may reuse.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodKey {
    pub namespace: String,
    pub name: String,
}

/// The result of attesting a pod.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttestedPod {
    pub uid: String,
    /// The pod-level selectors, excluding those of individual containers.
    pub selectors: Selectors,
}

/// The reason why a pod could not be attested.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PodNotAttested {
    /// The pod is on another node, has terminated, or has a different UID.
    #[error("no such pod is running on this node")]
    NotFound,
    /// Several pods match, because one is terminating while its successor starts.
    #[error("more than one pod on this node has this name: specify its UID")]
    Ambiguous,
    /// The agent cannot look up pods.
    #[error("{0}")]
    Unavailable(String),
}

/// The permission to run one attestation. The default is for diagnostics, and has no limits.
///
/// Blocking work holds the slot until it finishes, even if the caller has disconnected. An attestor releases it before
/// it waits for anything else.
#[derive(Clone, Default, Debug)]
pub struct AttestationSlot {
    permits: Option<Arc<Vec<OwnedSemaphorePermit>>>,
    /// The pod or user that is charged for the work.
    pub(super) quota_key: Option<String>,
    /// The lookups that attestors should skip.
    pub unneeded: Lookups,
}

impl AttestationSlot {
    /// Wraps the acquired permits.
    #[must_use]
    pub fn new(permits: Vec<OwnedSemaphorePermit>) -> Self {
        Self {
            permits: Some(Arc::new(permits)),
            ..Self::default()
        }
    }

    /// Returns true if a process is waiting for the result, in which case attestors should wait for pending
    /// information. Diagnostics report only what is currently known.
    #[must_use]
    pub fn has_waiting_caller(&self) -> bool {
        self.permits.is_some()
    }
}

/// The health of a service that an attestor depends on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttestorDependency {
    /// The selector kind that needs the service.
    pub kind: &'static str,
    /// A description such as `the kubelet at 127.0.0.1:10250`.
    pub name: String,
    /// The problem, if the service is unusable.
    pub problem: Option<DependencyProblem>,
}

/// A problem with a dependency, and how to fix it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DependencyProblem {
    /// A description of the failure.
    pub description: String,
    pub advice: String,
}

impl DependencyProblem {
    /// Formats the description and the advice as one line.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{}; {}", self.description, self.advice)
    }
}

/// The name of a container in a pod on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContainerName {
    pub pod: PodKey,
    /// If empty, only the pod-level selectors apply.
    pub container: String,
}

/// Discovers selectors of one kind.
#[async_trait]
pub trait WorkloadAttestor: Send + Sync + fmt::Debug {
    /// Returns the kind of its selectors.
    fn kind(&self) -> &'static str;

    /// Attests the process with this PID. The caller verifies that the PID refers to the same process before and after.
    /// Any error except `ProcessExited` leaves all selectors of this kind unchecked.
    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError>;

    /// Returns the result that applies until [`Self::attest`] finishes. It must not wait for any dependency.
    async fn attest_provisionally(&self, pid: u32) -> AttestedProcess {
        let _ = pid;
        AttestedProcess::pending(self.kind())
    }

    /// Waits for the first list of the node's pods, if this attestor handles pods, and records each failure.
    async fn wait_for_pod_list(&self, reported: &RecentProblem) {
        let _ = reported;
    }

    /// Keeps that list current until the future is dropped.
    async fn follow_pod_list(&self) {}

    /// Returns true if a pod in that list has a volume of this driver.
    fn is_csi_driver_in_use(&self, driver: &str) -> bool {
        let _ = driver;
        false
    }

    /// Returns the UID of a process's pod without separators. It must not wait for any dependency.
    async fn pod_of(&self, pid: u32) -> Option<String> {
        let _ = pid;
        None
    }

    /// Attests a pod using data no older than `max_cache_age`. Returns `None` if this attestor does not handle pods.
    async fn attest_pod(
        &self,
        pod: &PodReference,
        max_cache_age: Duration,
    ) -> Option<Result<AttestedPod, PodNotAttested>> {
        let _ = (pod, max_cache_age);
        None
    }

    /// Returns the selectors that any process of this user would have.
    async fn describe_user(&self, uid: u32) -> AttestedProcess {
        let _ = uid;
        AttestedProcess::default()
    }

    /// Returns a container's selectors, if they are known without inspecting a process.
    async fn describe_container(&self, container: &ContainerName) -> Option<AttestedProcess> {
        let _ = container;
        None
    }

    /// Checks the service that the attestor depends on, if any.
    async fn check_dependency(&self) -> Option<AttestorDependency> {
        None
    }
}
