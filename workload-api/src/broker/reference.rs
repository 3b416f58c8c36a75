//! References to the workloads that a broker acts for.
//!
//! A reference always identifies the same process or pod. If its process ID is reused, the reference becomes invalid.

use std::io;

use mintmark_identity::entropy::is_uuid;
use mintmark_proto::any::to_any;
use mintmark_proto::spiffe::broker::{
    KubernetesObjectReference, KubernetesObjectType, WorkloadPidReference,
    WorkloadReference as WireReference,
};

use crate::error::ClientError;

/// A workload on whose behalf a broker acts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkloadReference(NamedWorkload);

#[derive(Debug, Clone, PartialEq, Eq)]
enum NamedWorkload {
    Process {
        pid: i32,
        /// In clock ticks since boot.
        started_at: u64,
    },
    Pod {
        uid: String,
    },
}

/// An error creating a workload reference.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReferenceError {
    /// The process does not exist or is not visible to this process.
    #[error("cannot find process {pid}")]
    Process {
        /// The process ID.
        pid: u32,
        /// The underlying I/O error.
        #[source]
        cause: io::Error,
    },
    /// The string is not a Kubernetes UID.
    #[error("{0:?} is not a valid pod UID")]
    Uid(String),
}

impl WorkloadReference {
    /// Refers to the process that currently has this ID. Pass the workload's own PID, not the PID of its container's
    /// sandbox.
    ///
    /// # Errors
    /// If the process does not exist.
    pub fn process(pid: u32) -> Result<Self, ReferenceError> {
        let failed = |cause| ReferenceError::Process { pid, cause };
        let number = i32::try_from(pid).ok().filter(|pid| *pid > 0);
        let pid = number.ok_or_else(|| failed(io::ErrorKind::InvalidInput.into()))?;
        let started_at = started_at(pid).map_err(failed)?;
        Ok(Self(NamedWorkload::Process { pid, started_at }))
    }

    /// Refers to the pod with this UID in the agent's Kubernetes cluster.
    ///
    /// # Errors
    /// If `uid` is not a well-formed Kubernetes UID.
    pub fn pod(uid: &str) -> Result<Self, ReferenceError> {
        let uid = uid.to_owned();
        if is_uuid(&uid) {
            Ok(Self(NamedWorkload::Pod { uid }))
        } else {
            Err(ReferenceError::Uid(uid))
        }
    }

    /// Returns true if the reference is only meaningful on the agent's host.
    pub(super) const fn is_local(&self) -> bool {
        matches!(self.0, NamedWorkload::Process { .. })
    }

    pub(crate) fn to_wire(&self) -> WireReference {
        let reference = match &self.0 {
            NamedWorkload::Process { pid, .. } => to_any(&WorkloadPidReference { pid: *pid }),
            NamedWorkload::Pod { uid } => to_any(&KubernetesObjectReference {
                r#type: Some(KubernetesObjectType {
                    plural: "pods".to_owned(),
                    group: "core".to_owned(),
                }),
                key: None,
                uid: uid.clone(),
            }),
        };
        WireReference {
            reference: Some(reference),
        }
    }

    /// Fails if the process has exited. If it is still running, its PID cannot have been reused since the reference was
    /// created, so any response received in the meantime refers to this process.
    pub(crate) fn check_unchanged(&self) -> Result<(), ClientError> {
        match &self.0 {
            NamedWorkload::Process {
                pid,
                started_at: then,
            } if started_at(*pid).ok() != Some(*then) => {
                Err(ClientError::NoWorkload(format!("process {pid} has exited")))
            }
            _ => Ok(()),
        }
    }
}

/// Reads field 22 of `/proc/PID/stat`; see proc_pid_stat(5). The parenthesized name before it may contain any
/// character.
fn started_at(pid: i32) -> io::Result<u64> {
    #[expect(
        clippy::disallowed_methods,
        reason = "applications link this crate without our runtime"
    )]
    let text = std::fs::read(format!("/proc/{pid}/stat"))?;
    let text = String::from_utf8_lossy(&text);
    let behind_name = text.rsplit_once(')').map(|(_, fields)| fields);
    let field = behind_name.and_then(|fields| fields.split_ascii_whitespace().nth(19));
    let started_at = field.and_then(|field| field.parse().ok());
    started_at.ok_or_else(|| io::Error::other("it is not listed in /proc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bra_08_16_81_a_reference_is_a_process_that_runs_or_the_uid_of_a_pod() {
        let own = std::process::id();
        assert!(WorkloadReference::process(own).unwrap().is_local());
        for pid in [0, i32::MAX.cast_unsigned(), u32::MAX] {
            assert!(WorkloadReference::process(pid).is_err(), "{pid}");
        }
        let uid = "2c48913c-b29f-11e7-9350-020968147796";
        assert!(!WorkloadReference::pod(uid).unwrap().is_local());
        for wrong in ["", "web-1", "2c48913cb29f11e79350020968147796"] {
            assert!(WorkloadReference::pod(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn bra_04_a_reference_means_nobody_once_another_process_has_the_id() {
        let pid = std::process::id();
        let own = WorkloadReference::process(pid).unwrap();
        own.check_unchanged().unwrap();
        let earlier = WorkloadReference(NamedWorkload::Process {
            pid: pid.cast_signed(),
            started_at: 1,
        });
        let gone = earlier.check_unchanged().unwrap_err();
        assert!(gone.is_no_identity() && !gone.is_retryable(), "{gone}");
    }
}
