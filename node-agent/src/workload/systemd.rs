//! The `systemd` workload attestor, with the same selectors as SPIRE's: `id` and `fragment_path`.
//!
//! The attestor queries systemd over the system bus, because a unit's file path is only available from systemd. It
//! connects on first use and has no subscriptions or cache, so a reused PID or a restarted unit cannot yield stale
//! selectors.

use std::{path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use mintmark_runtime::{Host, network::Network};
use tokio::sync::{Mutex, Semaphore};
use zbus::{Connection, OwnedObjectPath, OwnedVariant};

use super::attestor::{
    AttestError, AttestationSlot, AttestedProcess, AttestorDependency, DependencyProblem,
    WorkloadAttestor,
};
use super::lookups::Lookup;

mod bus;

pub const SELECTOR_KIND: &str = "systemd";

/// Timeout for one process, including any reconnection. systemd does not respond during a `daemon-reload`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The system bus rejects more than 128 pending calls per connection.
const CONCURRENT_LOOKUPS_MAX: usize = 32;

const SYSTEMD: &str = "org.freedesktop.systemd1";
const BUS: &str = "org.freedesktop.DBus";
const NO_UNIT: &str = "org.freedesktop.systemd1.NoUnitForPID";

/// Attests workloads by their systemd unit.
#[derive(Debug)]
pub struct SystemdAttestor {
    network: Arc<dyn Network>,
    socket: PathBuf,
    connection: Mutex<Option<Connection>>,
    lookups: Semaphore,
}

struct Unit {
    id: String,
    /// Empty if the unit has no file.
    fragment_path: String,
}

#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error(transparent)]
    Bus(#[from] zbus::Error),
    #[error("no response within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("it is in a different PID namespace than the agent")]
    OtherPidNamespace,
}

impl SystemdAttestor {
    /// Creates an attestor for the system bus at this socket.
    #[must_use]
    pub fn new(host: &Host, socket: PathBuf) -> Self {
        Self {
            network: Arc::clone(&host.network),
            socket,
            connection: Mutex::default(),
            lookups: Semaphore::new(CONCURRENT_LOOKUPS_MAX),
        }
    }

    fn name(&self) -> String {
        format!("systemd at {}", self.socket.display())
    }

    async fn unit(&self, pid: u32) -> Result<Option<Unit>, DependencyProblem> {
        let lookup = async {
            let _permit = self.lookups.acquire().await;
            let connection = self.connection(None).await?;
            match query_unit(&connection, pid).await {
                // The bus may have restarted since the last lookup.
                Err(error) if !matches!(error, zbus::Error::MethodError(..)) => {
                    let connection = self.connection(Some(&connection)).await?;
                    Ok(query_unit(&connection, pid).await?)
                }
                result => Ok(result?),
            }
        };
        let result = tokio::time::timeout(TIMEOUT, Box::pin(lookup)).await;
        let result = result.unwrap_or_else(|_| {
            // Unanswered calls count against the bus's limit until their connection closes.
            if let Ok(mut connection) = self.connection.try_lock() {
                *connection = None;
            }
            Err(LookupError::Timeout)
        });
        result.map_err(|error| {
            let advice = match error {
                LookupError::OtherPidNamespace => "run the agent in the host's PID namespace",
                _ => {
                    "check that `systemctl status dbus` reports a running service, and that workload.systemd.socket is \
                     the system bus"
                }
            };
            DependencyProblem {
                description: format!("{} is unavailable: {error}", self.name()),
                advice: advice.to_owned(),
            }
        })
    }

    /// Returns the shared connection, reconnecting if there is none or if it is the connection passed as `failed`.
    async fn connection(&self, failed: Option<&Connection>) -> Result<Connection, LookupError> {
        let mut shared = self.connection.lock().await;
        let is_same = |a: &Connection, b: &Connection| {
            a.server_guid() == b.server_guid() && a.unique_name() == b.unique_name()
        };
        shared.take_if(|current| failed.is_some_and(|failed| is_same(current, failed)));
        if let Some(connection) = &*shared {
            return Ok(connection.clone());
        }
        let connection = bus::connect(&*self.network, &self.socket).await?;
        // If the bus is in another PID namespace, our PIDs would refer to unrelated processes, and workloads would get
        // those processes' selectors.
        if own_pid_on_bus(&connection).await? != std::process::id() {
            return Err(LookupError::OtherPidNamespace);
        }
        Ok(shared.insert(connection).clone())
    }
}

async fn own_pid_on_bus(connection: &Connection) -> zbus::Result<u32> {
    let name = connection.unique_name().map_or("", |name| name.as_str());
    let (path, method) = ("/org/freedesktop/DBus", "GetConnectionUnixProcessID");
    let reply = connection.call_method(Some(BUS), path, Some(BUS), method, &name);
    reply.await?.body().deserialize()
}

async fn query_unit(connection: &Connection, pid: u32) -> zbus::Result<Option<Unit>> {
    let manager = Some("org.freedesktop.systemd1.Manager");
    let root = "/org/freedesktop/systemd1";
    let reply = connection.call_method(Some(SYSTEMD), root, manager, "GetUnitByPID", &pid);
    let path: OwnedObjectPath = match reply.await {
        Err(zbus::Error::MethodError(name, ..)) if name.as_str() == NO_UNIT => return Ok(None),
        reply => reply?.body().deserialize()?,
    };
    Ok(Some(Unit {
        id: query_property(connection, path.as_str(), "Id").await?,
        fragment_path: query_property(connection, path.as_str(), "FragmentPath").await?,
    }))
}

async fn query_property(connection: &Connection, unit: &str, name: &str) -> zbus::Result<String> {
    let properties = Some("org.freedesktop.DBus.Properties");
    let arguments = ("org.freedesktop.systemd1.Unit", name);
    let reply = connection.call_method(Some(SYSTEMD), unit, properties, "Get", &arguments);
    let value: OwnedVariant = reply.await?.body().deserialize()?;
    String::try_from(value)
}

#[async_trait]
impl WorkloadAttestor for SystemdAttestor {
    fn kind(&self) -> &'static str {
        SELECTOR_KIND
    }

    async fn attest(
        &self,
        pid: u32,
        attestation_slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        if attestation_slot.unneeded.contains(&Lookup::SystemdUnit) {
            return Ok(AttestedProcess::skipping(Lookup::SystemdUnit));
        }
        drop(attestation_slot);
        // systemd interprets PID 0 as the caller, and would return the agent's own unit.
        if pid == 0 {
            return Err(AttestError::OtherPidNamespace);
        }
        let mut attested = AttestedProcess::default();
        match self.unit(pid).await {
            Ok(Some(unit)) => {
                attested.add(SELECTOR_KIND, "id", &unit.id);
                attested.add(SELECTOR_KIND, "fragment_path", &unit.fragment_path);
            }
            Ok(None) => {}
            Err(problem) => attested.add_unchecked(SELECTOR_KIND, problem.text()),
        }
        Ok(attested)
    }

    async fn check_dependency(&self) -> Option<AttestorDependency> {
        Some(AttestorDependency {
            kind: SELECTOR_KIND,
            name: self.name(),
            problem: self.unit(std::process::id()).await.err(),
        })
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::{network::SocketPermissions, testing::MemoryHost};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_missing_or_unresponsive_bus_yields_a_reason_and_no_selectors() {
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let socket = PathBuf::from("/test/bus");
        let attestor = SystemdAttestor::new(&host, socket.clone());
        let reason = async || {
            let found = attestor.attest(7, AttestationSlot::default()).await;
            let mut found = found.unwrap();
            assert!(found.selectors.is_empty());
            found.unchecked.pop().unwrap().reason
        };
        assert!(reason().await.contains("/test/bus is unavailable"));
        let listener = host.network.listen_unix(&socket, SocketPermissions::PUBLIC);
        let _listener = listener.await.unwrap();
        assert!(reason().await.contains("no response within 5 s"));
    }

    #[tokio::test]
    async fn pid_0_does_not_get_the_unit_of_the_agent() {
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let attestor = SystemdAttestor::new(&host, "/test/bus".into());
        let found = attestor.attest(0, AttestationSlot::default()).await;
        assert_eq!(found, Err(AttestError::OtherPidNamespace));
    }
}
