//! Creates the sockets in pod volumes, recreates them after an agent restart, and removes them.
//!
//! Each connection is tagged with the pod that owns its socket, which `workload` checks against the caller. A pod's
//! directory contains only this agent's socket and links to it. `listeners` serves the connections.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Once},
    time::Duration,
};

use async_trait::async_trait;
use mintmark_runtime::{
    Host,
    disk::Disk,
    drain::DrainWatch,
    error_text::describe_with_causes,
    network::{BoxStream, ConnectionPeer, Listener, SocketPermissions},
    task::Tasks,
};
use serde::Deserialize;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::{
    CsiOptions,
    pod_volume::{CSI_VOLUMES_DIR, PODS_DIR, PodVolume},
};
use crate::{code, workload::path_lookup::is_mount_root};

/// The socket's name in each volume.
const SOCKET: &str = "api.sock";
/// Alternative socket names that workloads may expect, taken from SPIRE's documentation, older SPIRE examples and
/// Istio.
const SOCKET_LINKS: [&str; 3] = ["spire-agent.sock", "agent.sock", "socket"];
/// Mode of the directory, which every user in a pod must be able to enter.
const MODE_VOLUME: u32 = 0o755;
/// The kubelet's metadata file for each volume.
const VOLUME_FILE: &str = "vol_data.json";
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A connection and its peer.
type AcceptedConnection = (BoxStream, ConnectionPeer);

/// The sockets of this node's pods. Clones share their state.
#[derive(Clone, Debug)]
pub struct PodSockets {
    host: Host,
    options: CsiOptions,
    accepted: mpsc::Sender<AcceptedConnection>,
    open: Arc<Mutex<BTreeMap<PodVolume, OpenSocket>>>,
    label_warning: Arc<Once>,
    tasks: Tasks,
    drain: DrainWatch,
}

/// A socket with a running accept task.
#[derive(Debug)]
struct OpenSocket {
    stop: CancellationToken,
    /// Closed once the socket has been removed.
    ended: oneshot::Receiver<()>,
}

/// The relevant part of [`VOLUME_FILE`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeFile {
    driver_name: String,
}

/// Merges the agent's public socket with the pods' sockets, so that all clients share its limits.
pub struct MergedWorkloadListener {
    shared_listener: Box<dyn Listener>,
    of_pods: mpsc::Receiver<AcceptedConnection>,
}

#[async_trait]
impl Listener for MergedWorkloadListener {
    async fn accept(&mut self) -> io::Result<AcceptedConnection> {
        tokio::select! {
            accepted = self.shared_listener.accept() => accepted,
            Some(accepted) = self.of_pods.recv() => Ok(accepted),
        }
    }

    fn local_address(&self) -> String {
        self.shared_listener.local_address()
    }

    fn watch_socket_file(&self) -> Option<watch::Receiver<bool>> {
        self.shared_listener.watch_socket_file()
    }
}

impl PodSockets {
    /// Creates an empty set, and a listener that yields its connections together with those of `shared_listener`.
    #[must_use]
    pub fn new(
        host: &Host,
        options: &CsiOptions,
        shared_listener: Box<dyn Listener>,
        tasks: &Tasks,
        drain: &DrainWatch,
    ) -> (Self, MergedWorkloadListener) {
        // Further connections wait in their sockets' backlogs.
        let (accepted, of_pods) = mpsc::channel(1);
        let sockets = Self {
            host: host.clone(),
            options: options.clone(),
            accepted,
            open: Arc::default(),
            label_warning: Arc::new(Once::new()),
            tasks: tasks.clone(),
            drain: drain.clone(),
        };
        (
            sockets,
            MergedWorkloadListener {
                shared_listener,
                of_pods,
            },
        )
    }

    /// Creates a volume's socket unless it already exists.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn publish(&self, volume: &PodVolume) -> io::Result<()> {
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let made = move || {
            refuse_foreign_mount(&folder)?;
            disk.create_dir_all(&folder, MODE_VOLUME)?;
            io::Result::Ok(disk.label_for_containers(&folder))
        };
        let labelled = self.host.disk.run(made).await??;
        // Some SELinux policies forbid relabelling or lack the type, and let pods use the directory as it is.
        if let Err(error) = labelled {
            self.label_warning.call_once(|| {
                tracing::warn!(
                    %error,
                    "cannot give pod volumes the SELinux type container_file_t, so they keep the kubelet's label; \
                     this matters only if pods are denied access to their socket"
                );
            });
        }
        self.listen(volume).await
    }

    /// Removes a volume's socket and its directory.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn unpublish(&self, volume: &PodVolume) -> io::Result<()> {
        let open = self.open.lock().await.remove(volume);
        if let Some(OpenSocket { stop, ended }) = open {
            stop.cancel();
            // No value is ever sent; this waits for the sender to be dropped.
            let _ = ended.await;
        }
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let removed = move || remove_folder(&*disk, &folder);
        self.host.disk.run(removed).await?
    }

    /// Recreates the sockets of the volumes that existed before the agent restarted.
    pub async fn restore(self) {
        let (disk, options) = (Arc::clone(&self.host.disk), self.options.clone());
        let find = move || find_volumes(&*disk, &options);
        for volume in self.host.disk.run(find).await.unwrap_or_default() {
            match self.listen(&volume).await {
                Ok(()) => {}
                // The pod has terminated, or the kubelet has not published the volume yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    let (pod, error) = (volume.pod_uid(), describe_with_causes(&error));
                    tracing::error!(code = %code::AGENT_CANNOT_LISTEN, pod, error, "failed to open the pod's socket");
                }
            }
        }
    }

    fn mount_path(&self, volume: &PodVolume) -> PathBuf {
        volume.mount_path(&self.options.kubelet_dir)
    }

    /// Listens in an existing directory.
    async fn listen(&self, volume: &PodVolume) -> io::Result<()> {
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let socket = folder.join(SOCKET);
        self.host
            .disk
            .run(move || link_names(&*disk, &folder))
            .await??;
        let mut open = self.open.lock().await;
        // The kubelet republishes all pod volumes after it restarts.
        if open.contains_key(volume) {
            return Ok(());
        }
        let network = &self.host.network;
        let listener = network
            .listen_unix_in_existing_directory(&socket, SocketPermissions::PUBLIC)
            .await?;
        open.insert(volume.clone(), self.accept(listener, volume.pod_uid()));
        Ok(())
    }

    /// Spawns the accept task for a pod's socket.
    fn accept(&self, listener: Box<dyn Listener>, pod_uid: &str) -> OpenSocket {
        let stop = self.tasks.cancellation_token().child_token();
        let (end, ended) = oneshot::channel();
        let accepting = accept_for_pod(listener, pod_uid.into(), self.accepted.clone());
        let (stopped, drain) = (stop.clone(), self.drain.clone());
        self.tasks.spawn_isolated("pod socket", async move {
            tokio::select! {
                () = accepting => {}
                () = stopped.cancelled() => {}
                () = drain.wait_for_start() => {}
            }
            // The listener has been dropped by now, which removed its socket.
            drop::<oneshot::Sender<()>>(end);
        });
        OpenSocket { stop, ended }
    }
}

async fn accept_for_pod(
    mut listener: Box<dyn Listener>,
    pod_uid: Arc<str>,
    accepted: mpsc::Sender<AcceptedConnection>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, ConnectionPeer::Unix(mut peer))) => {
                peer.socket_pod_uid = Some(Arc::clone(&pod_uid));
                let connection = (stream, ConnectionPeer::Unix(peer));
                if accepted.send(connection).await.is_err() {
                    return;
                }
            }
            // A Unix socket has no TCP peers.
            Ok((_, ConnectionPeer::Tcp(_))) => {}
            Err(error) => {
                tracing::debug!(%error, pod = &*pod_uid, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Creates links for the socket's alternative names, even if the socket does not exist yet.
fn link_names(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    refuse_foreign_mount(folder)?;
    let is_linked = |name: &str| {
        let target = disk.link_target(&folder.join(name));
        matches!(target, Ok(Some(target)) if target == Path::new(SOCKET))
    };
    let mut missing = SOCKET_LINKS.iter().filter(|name| !is_linked(name));
    missing.try_for_each(|name| disk.replace_with_link(&folder.join(name), Path::new(SOCKET)))
}

/// Removes a volume's directory and everything that an agent may have created in it.
fn remove_folder(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    let names = match disk.list(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    refuse_foreign_mount(folder)?;
    for name in names {
        disk.remove_file(&folder.join(name))?;
    }
    disk.remove_folder(folder)
}

/// Fails if a previous driver with the same name left a mount here, because its contents must not be modified.
fn refuse_foreign_mount(folder: &Path) -> io::Result<()> {
    match is_mount_root(folder) {
        Ok(true) => {
            let path = folder.display();
            let problem = format!(
                "another driver left a mount behind: run `umount {path}` on the node, and restart the pod"
            );
            Err(io::Error::other(problem))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Lists this driver's volumes in the kubelet's directory.
fn find_volumes(disk: &dyn Disk, options: &CsiOptions) -> Vec<PodVolume> {
    let (kubelet, mut found) = (&options.kubelet_dir, Vec::new());
    let pods = kubelet.join(PODS_DIR);
    for pod in disk.list(&pods).unwrap_or_default() {
        let volumes = disk.list(&pods.join(&pod).join(CSI_VOLUMES_DIR));
        let volumes = volumes.unwrap_or_default().into_iter();
        let volumes = volumes.map(|name| PodVolume::new(&pod, &name));
        found.extend(volumes.filter(|volume| {
            let file = disk.read(&volume.parent_folder(kubelet).join(VOLUME_FILE));
            let file = file
                .ok()
                .and_then(|file| serde_json::from_slice(&file).ok());
            file.is_some_and(|file: VolumeFile| file.driver_name == options.driver)
        }));
    }
    found
}
