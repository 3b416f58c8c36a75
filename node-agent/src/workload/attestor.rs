//! The seam of workload attestation.
//!
//! Responsible for: what an attestor is asked and what it may answer. Always holds: what could
//! not be found out is named with its reason and never guessed. Not here: tying the answer to
//! the process that connected (`workload`).

use std::{fmt, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use mintmark_identity::selector::{Selector, Selectors};
use tokio::sync::OwnedSemaphorePermit;

/// A selector that could not be discovered.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UnreadableSelector {
    /// Which kind of selector, such as `unix:path`.
    pub selector: String,
    pub reason: String,
}

/// What was found out about a process.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct AttestedProcess {
    /// Effective user and group id under which it runs, when the attestor saw them.
    pub uid_and_gid: Option<(u32, u32)>,
    /// The digits of the UID of the pod that it is in, when the attestor saw one.
    pub pod: Option<String>,
    pub selectors: Selectors,
    /// What could not be found out.
    pub unreadable: Vec<UnreadableSelector>,
}

impl AttestedProcess {
    /// Adds the selector `kind:name:value`.
    pub fn add(&mut self, kind: &str, name: &str, value: &str) {
        match Selector::new(kind, format!("{name}:{value}")) {
            Ok(selector) => {
                self.selectors.insert(selector);
            }
            Err(error) => self.add_unreadable(format!("{kind}:{name}"), error.to_string()),
        }
    }

    /// Says what could not be found out, and why.
    pub fn add_unreadable(&mut self, selector: impl Into<String>, reason: impl Into<String>) {
        self.unreadable.push(UnreadableSelector {
            selector: selector.into(),
            reason: reason.into(),
        });
    }
}

/// Why a process could not be attested at all.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AttestError {
    /// The process has exited.
    #[error("the calling process is gone")]
    ProcessExited,
    /// It runs a set-user-ID program by now, or gave up privileges: what it is was not decided by who connected.
    #[error("the calling process has changed its user or group since it connected: connect again")]
    CredentialsChanged,
    /// Its connection came over a socket that belongs to a pod, and it is not known to be in that pod.
    #[error(
        "the socket belongs to another pod than the calling process: each pod has to mount a volume of its own"
    )]
    SocketOfOtherPod,
    /// Other looks at it, or at others of its user, have not ended.
    #[error(
        "the calling process could not be checked in time: other processes of its user are being checked"
    )]
    Busy,
    /// It is in a pid namespace that this agent cannot see.
    #[error("the calling process is not visible to the agent")]
    OtherPidNamespace,
    /// What every process has could not be read.
    #[error("nothing can be read about process {pid}: {reason}")]
    Unreadable {
        pid: u32,
        /// What the system said.
        reason: String,
    },
}

impl AttestError {
    /// What it means that a file of a process cannot be read.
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

/// A pod that somebody names: by its UID, its key or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodReference {
    /// As Kubernetes writes it.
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

/// What a pod is called. Another one may have the name later.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodKey {
    pub namespace: String,
    pub name: String,
}

/// What was found out about a pod.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttestedPod {
    pub uid: String,
    /// Those that are not about a single container.
    pub selectors: Selectors,
}

/// Why a pod was not attested.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PodNotAttested {
    /// It is on another node, has ended, or has another UID than was said.
    #[error("no such pod runs on this node")]
    NotFound,
    /// One is ending while its successor starts.
    #[error("more than one pod of this node has this name: name its UID")]
    Ambiguous,
    /// The agent cannot ask about pods.
    #[error("{0}")]
    Unavailable(String),
}

/// The place of a look at a process, among those at it and at all of its user's. Blocking work keeps it until it
/// has ended, whoever still waits for it. Whoever waits for something else gives it back first.
#[derive(Clone, Default, Debug)]
pub struct AttestationSlot(Option<Arc<Vec<OwnedSemaphorePermit>>>);

impl AttestationSlot {
    /// One that was waited for.
    #[must_use]
    pub fn new(permits: Vec<OwnedSemaphorePermit>) -> Self {
        Self(Some(Arc::new(permits)))
    }

    /// Whether a process waits for the answer, so that what is not known yet is worth waiting for. An explanation says
    /// what is known now.
    #[must_use]
    pub fn has_waiting_caller(&self) -> bool {
        self.0.is_some()
    }
}

/// A service that an attestor asks, for those who check a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttestorDependency {
    /// Which kind of selector needs it.
    pub kind: &'static str,
    /// Who it is: `the kubelet at 127.0.0.1:10250`.
    pub name: String,
    /// Why it does not help, and what to do about that.
    pub problem: Option<DependencyProblem>,
}

/// Why an attestor finds out nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DependencyProblem {
    /// What happened.
    pub description: String,
    pub advice: String,
}

impl DependencyProblem {
    /// Both in one line.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{}; {}", self.description, self.advice)
    }
}

/// What people call a container of a pod on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContainerName {
    pub pod: PodKey,
    /// If it is empty, only what all containers of the pod have counts.
    pub container: String,
}

/// Finds selectors of one kind.
#[async_trait]
pub trait WorkloadAttestor: Send + Sync + fmt::Debug {
    /// The kind of its selectors.
    fn kind(&self) -> &'static str;

    /// The selectors of the process that has this pid. The caller makes sure that it is the
    /// same process before and after.
    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError>;

    /// The selectors of a pod, as of at most `max_cache_age` ago. `None` if this attestor knows no pods.
    async fn attest_pod(
        &self,
        pod: &PodReference,
        max_cache_age: Duration,
    ) -> Option<Result<AttestedPod, PodNotAttested>> {
        let _ = (pod, max_cache_age);
        None
    }

    /// The selectors that any process of this user has.
    async fn describe_user(&self, uid: u32) -> AttestedProcess {
        let _ = uid;
        AttestedProcess::default()
    }

    /// The selectors of a container, if the attestor knows it without looking at a process.
    async fn describe_container(&self, container: &ContainerName) -> Option<AttestedProcess> {
        let _ = container;
        None
    }

    /// Asks whomever it depends on, if there is anybody.
    async fn check_dependency(&self) -> Option<AttestorDependency> {
        None
    }
}
