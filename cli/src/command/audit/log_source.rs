//! Where a log is read from: a server, a web server, a folder, or files that came together.
//!
//! Always: what comes from here is not believed yet; each answer is bounded in length.
//!
//! Not here: checking it (`signed_log`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_runtime::disk::Disk;
use mintmark_tlog::Hash;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, decode_bundle, decode_hashes};

use super::Client;
use super::web_log::WebLog;
use crate::connect::send_request;
use crate::consistency::Consistency;
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// Where the checkpoint is, beside the tiles.
pub const CHECKPOINT_PATH: &str = "checkpoint";

/// What stands behind the name of a bundle in a copy, in which a leaf was erased.
pub const ERASED_SUFFIX: &str = ".erased";

/// A place that has a log.
#[derive(Debug)]
pub enum LogSource {
    /// A server of the cluster.
    Server(Client, Consistency),
    /// A web server.
    Web(WebLog),
    /// A folder with the same paths.
    Folder(LogFolder),
    /// Files in memory, by path.
    InMemoryFiles(BTreeMap<String, Vec<u8>>),
}

/// A folder on this machine.
#[derive(Debug, Clone)]
pub struct LogFolder {
    /// The machine's disk.
    pub disk: Arc<dyn Disk>,
    /// Where the checkpoint is.
    pub path: PathBuf,
}

impl LogFolder {
    /// The content of a file; `None` when there is none.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.path.join(name);
        match self.disk.read(&path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(&path, &error)),
        }
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let what = format!("cannot read {}", path.display());
    Failure::new("MM-3003", Exit::Usage, what).with_cause(error)
}

/// The log has no such part there.
pub fn missing_file_error(log_location: &str, name: &str) -> Failure {
    let what = format!("{log_location} has no {name}");
    Failure::new("MM-3504", Exit::NotFound, what)
}

impl LogSource {
    /// The log at a URL or in a folder.
    pub fn open(
        url_or_path: &str,
        ca_file: Option<&Path>,
        context: &Context,
    ) -> Result<Self, Failure> {
        if url_or_path.starts_with("http://") || url_or_path.starts_with("https://") {
            return Ok(Self::Web(WebLog::parse(url_or_path, ca_file, context)?));
        }
        Ok(Self::Folder(LogFolder {
            disk: Arc::clone(&context.host.disk),
            path: PathBuf::from(url_or_path),
        }))
    }

    /// What people call it.
    pub fn display_name(&self) -> String {
        match self {
            Self::Server(..) => "the server".to_owned(),
            Self::Web(site) => site.to_string(),
            Self::Folder(folder) => folder.path.display().to_string(),
            Self::InMemoryFiles(_) => "the file".to_owned(),
        }
    }

    /// A resource of the layout by its path; `None` when it is not there, or not shown.
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        match self {
            Self::Server(client, consistency) => {
                let mut client = client.clone();
                if name == CHECKPOINT_PATH {
                    let asked = wire::GetCheckpointRequest {};
                    let got = consistency.send_request("get the checkpoint", asked, |asked| {
                        client.get_checkpoint(asked)
                    });
                    return Ok(Some(got.await?.note.into_bytes()));
                }
                let path = name.to_owned();
                let got = send_request(
                    "read the log",
                    client.get_tile(wire::GetTileRequest { path }),
                );
                Ok(Some(got.await?.content))
            }
            Self::Web(site) => site.get(name).await,
            Self::Folder(folder) => folder.read(name),
            Self::InMemoryFiles(files) => Ok(files.get(name).cloned()),
        }
    }

    /// The last checkpoint, a signed note.
    pub async fn checkpoint(&self) -> Result<String, Failure> {
        let note = self.get(CHECKPOINT_PATH).await?;
        let note = note.ok_or_else(|| missing_file_error(&self.display_name(), CHECKPOINT_PATH))?;
        Ok(String::from_utf8_lossy(&note).into_owned())
    }

    /// The hashes of a tile. Where a partial one is gone, the full one has them.
    pub async fn fetch_hashes(&self, id: TileId) -> Result<Vec<Hash>, Failure> {
        let tile = self.either(id).await?;
        let tile = tile.ok_or_else(|| missing_file_error(&self.display_name(), &id.to_string()))?;
        let hashes = decode_hashes(&tile).unwrap_or_default();
        Ok(hashes.iter().take(id.width.into()).copied().collect())
    }

    /// The leaves whose hashes a tile has; `None` where they are not shown.
    pub async fn leaves(
        &self,
        tile_index: u64,
        width: u16,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let id = TileId {
            level: TileLevel::Entries,
            index: tile_index,
            width,
        };
        let Some(bundle) = self.either(id).await? else {
            return Ok(None);
        };
        let leaves = decode_bundle(&bundle).map_err(|error| {
            Failure::new("MM-3501", Exit::Unhealthy, format!("{id} is damaged")).with_cause(&error)
        })?;
        let leaves = leaves.into_iter().take(width.into());
        Ok(Some(leaves.map(<[u8]>::to_vec).collect()))
    }

    /// Whether the place says that leaves of this bundle are erased. What is only not there may come back.
    pub async fn is_marked_erased(&self, entry_tile: TileId) -> Result<bool, Failure> {
        let marker = format!("{entry_tile}{ERASED_SUFFIX}");
        match self {
            Self::Server(..) => Ok(false),
            Self::Web(site) => {
                Ok(site.is_gone(&entry_tile.to_string()).await?
                    || site.get(&marker).await?.is_some())
            }
            Self::Folder(folder) => Ok(folder.read(&marker)?.is_some()),
            Self::InMemoryFiles(files) => Ok(files.contains_key(&marker)),
        }
    }

    async fn either(&self, id: TileId) -> Result<Option<Vec<u8>>, Failure> {
        let found = self.get(&id.to_string()).await?;
        if found.is_some() || u64::from(id.width) == TILE_WIDTH {
            return Ok(found);
        }
        let full = TileId {
            width: TILE_WIDTH as u16,
            ..id
        };
        self.get(&full.to_string()).await
    }
}
