//! The sockets in the volumes of pods.
//!
//! Responsible for: making them, making them again when the agent has restarted, and removing them. Always holds: a
//! connection says to which pod its socket belongs; what a pod sees in its folder are this agent's socket and links to it.
//! Not here: serving the connections (`listeners`), and checking who is at their other end (`workload`).

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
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

/// The socket in each volume.
const SOCKET: &str = "api.sock";
/// By what else programs look for it: SPIRE's documentation, SPIRE's older examples, and Istio.
const SOCKET_LINKS: [&str; 3] = ["spire-agent.sock", "agent.sock", "socket"];
/// Mode of the folder, which every user of a pod has to enter.
const MODE_VOLUME: u32 = 0o755;
/// What a kubelet keeps beside each volume.
const VOLUME_FILE: &str = "vol_data.json";
/// How long connections wait after one could not be accepted, for lack of open files for example.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A connection, and who is at its other end.
type AcceptedConnection = (BoxStream, ConnectionPeer);

/// The sockets of this node's pods. A clone shares them.
#[derive(Clone, Debug)]
pub struct PodSockets {
    host: Host,
    options: CsiOptions,
    accepted: mpsc::Sender<AcceptedConnection>,
    open: Arc<Mutex<BTreeMap<PodVolume, OpenSocket>>>,
    tasks: Tasks,
    drain: DrainWatch,
}

/// A socket that a task accepts on.
#[derive(Debug)]
struct OpenSocket {
    stop: CancellationToken,
    /// Closed once the socket is gone.
    ended: oneshot::Receiver<()>,
}

/// What matters in [`VOLUME_FILE`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeFile {
    driver_name: String,
}

/// The agent's public socket and those of pods as one: their clients share its limits.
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
    /// No sockets yet. Connections to them come out of the listener, beside those to `shared`.
    #[must_use]
    pub fn new(
        host: &Host,
        options: &CsiOptions,
        shared_listener: Box<dyn Listener>,
        tasks: &Tasks,
        drain: &DrainWatch,
    ) -> (Self, MergedWorkloadListener) {
        // Others wait in the queues of their sockets.
        let (accepted, of_pods) = mpsc::channel(1);
        let sockets = Self {
            host: host.clone(),
            options: options.clone(),
            accepted,
            open: Arc::default(),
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

    /// Makes the socket of a volume, if there is none.
    ///
    /// # Errors
    /// What the system says.
    pub async fn publish(&self, volume: &PodVolume) -> io::Result<()> {
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let made = move || {
            refuse_foreign_mount(&folder)?;
            disk.create_dir_all(&folder, MODE_VOLUME)?;
            disk.label_for_containers(&folder)
        };
        self.host.disk.run(made).await??;
        self.listen(volume).await
    }

    /// Removes the socket of a volume, and the folder in which it was.
    ///
    /// # Errors
    /// What the system says.
    pub async fn unpublish(&self, volume: &PodVolume) -> io::Result<()> {
        let open = self.open.lock().await.remove(volume);
        if let Some(OpenSocket { stop, ended }) = open {
            stop.cancel();
            // It never gets a value.
            let _ = ended.await;
        }
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let removed = move || remove_folder(&*disk, &folder);
        self.host.disk.run(removed).await?
    }

    /// Makes the sockets again that an agent before this one had.
    pub async fn restore(self) {
        let (disk, options) = (Arc::clone(&self.host.disk), self.options.clone());
        let find = move || find_volumes(&*disk, &options);
        for volume in self.host.disk.run(find).await.unwrap_or_default() {
            match self.listen(&volume).await {
                Ok(()) => {}
                // The pod has ended meanwhile, or the kubelet has not asked for the volume yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    let (pod, error) = (volume.pod_uid(), describe_with_causes(&error));
                    tracing::error!(code = %code::CANNOT_LISTEN, pod, error, "the pod has no socket");
                }
            }
        }
    }

    fn mount_path(&self, volume: &PodVolume) -> PathBuf {
        volume.mount_path(&self.options.kubelet_dir)
    }

    /// Listens in a folder that is there.
    async fn listen(&self, volume: &PodVolume) -> io::Result<()> {
        let (disk, folder) = (Arc::clone(&self.host.disk), self.mount_path(volume));
        let socket = folder.join(SOCKET);
        self.host
            .disk
            .run(move || link_names(&*disk, &folder))
            .await??;
        let mut open = self.open.lock().await;
        // A kubelet that has restarted asks again for the volumes of all pods.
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

    /// Starts to accept on the socket of a pod.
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
            // By now the listener is gone, and its socket with it.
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
            // There are no others on such a socket.
            Ok((_, ConnectionPeer::Tcp(_))) => {}
            Err(error) => {
                tracing::debug!(%error, pod = &*pod_uid, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Makes the other names of a socket, whether it is there or not.
fn link_names(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    refuse_foreign_mount(folder)?;
    let is_linked = |name: &str| {
        let target = disk.link_target(&folder.join(name));
        matches!(target, Ok(Some(target)) if target == Path::new(SOCKET))
    };
    let mut missing = SOCKET_LINKS.iter().filter(|name| !is_linked(name));
    missing.try_for_each(|name| disk.replace_with_link(&folder.join(name), Path::new(SOCKET)))
}

/// Removes the folder of a volume, with all that an agent may have made in it.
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

/// Fails if a driver that had this one's name before has mounted its own folder there: nothing in that is ours.
fn refuse_foreign_mount(folder: &Path) -> io::Result<()> {
    match is_mount_root(folder) {
        Ok(true) => {
            let path = folder.display();
            let problem = format!(
                "another driver has left a mount: run `umount {path}` on the node, and start the pod again"
            );
            Err(io::Error::other(problem))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The volumes of a driver that the kubelet knows.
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
