//! Sources of a log: a server, a web server, a directory, an archive or in-memory files.
//!
//! Responses are bounded in size but not yet verified; `signed_log` verifies them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mintmark_archive::{ArchiveError, ArchiveUrl, ArchivedLog};
use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_tlog::Hash;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, decode_bundle, decode_hashes};
use rustls_pki_types::CertificateDer;

use crate::archived_log::{is_archive, open_archive, parse_location, unreachable_error};
use crate::layout::{CHECKPOINT_PATH, DROPPED_PATH, ERASED_SUFFIX};
use crate::server::Client;
use crate::web_log::WebLog;

/// A location from which a log is read.
#[derive(Debug)]
pub enum LogSource {
    /// A server of the cluster.
    Server(Client, Consistency),
    /// A web server.
    Web(WebLog),
    /// A directory in the same layout.
    Folder(LogFolder),
    /// A cluster's archive, and its location.
    Archive(ArchivedLog, String),
    /// Files in memory, by path.
    InMemoryFiles(BTreeMap<String, Vec<u8>>),
}

/// A log in a local directory.
#[derive(Debug, Clone)]
pub struct LogFolder {
    pub disk: Arc<dyn Disk>,
    /// The directory that contains the checkpoint.
    pub path: PathBuf,
}

impl LogFolder {
    /// Reads a file, returning `None` if it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.path.join(name);
        match self.disk.read(&path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unreadable(&path, &error)),
        }
    }
}

/// Parses the file at [`DROPPED_PATH`]. A missing or malformed file declares nothing.
pub(crate) fn parse_boundary(file: Option<Vec<u8>>) -> u64 {
    let file = file.unwrap_or_default();
    String::from_utf8_lossy(&file).trim().parse().unwrap_or(0)
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let what = format!("cannot read {}", path.display());
    Failure::new(code::FILE_UNREADABLE, what).with_cause(error)
}

pub(crate) fn missing_file_error(source: &LogSource, name: &str) -> Failure {
    let what = format!("{} has no {name}", source.display_name());
    let failure = Failure::new(code::LOG_MISSING, what);
    match source {
        LogSource::Archive(..) => failure.with_next_step(
            "run `mintmark doctor` on a server; if the archive has lost the object, restore it from a replica or an earlier version",
        ),
        _ => failure,
    }
}

impl LogSource {
    /// Opens the log named `origin` at a URL or in a directory. `roots` replaces the system roots for HTTPS.
    pub fn open<'a>(
        url_or_path: &'a str,
        origin: &'a str,
        roots: Option<Vec<CertificateDer<'static>>>,
        host: &'a Host,
    ) -> BoxFuture<'a, Result<Self, Failure>> {
        Box::pin(async move {
            if url_or_path.starts_with("http://") || url_or_path.starts_with("https://") {
                return Ok(Self::Web(WebLog::parse(url_or_path, roots, host)?));
            }
            Ok(match parse_location(url_or_path)? {
                // A copy may omit events. A URL is always an archive, so that deleting files cannot turn it into a copy.
                ArchiveUrl::Directory(path)
                    if !url_or_path.contains("://") && !is_archive(&path, host) =>
                {
                    Self::Folder(LogFolder {
                        disk: Arc::clone(&host.disk),
                        path,
                    })
                }
                url => Self::Archive(
                    open_archive(url, origin, host).await?,
                    url_or_path.to_owned(),
                ),
            })
        })
    }

    pub fn display_name(&self) -> String {
        match self {
            Self::Server(..) => "the server".to_owned(),
            Self::Web(site) => site.to_string(),
            Self::Folder(folder) => folder.path.display().to_string(),
            Self::Archive(_, location) => location.clone(),
            Self::InMemoryFiles(_) => "the file".to_owned(),
        }
    }

    /// Fetches a resource by path, returning `None` if it is missing or not served.
    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Failure> {
        match self {
            Self::Server(client, consistency) => {
                let mut client = client.clone();
                if name == CHECKPOINT_PATH {
                    let request = wire::GetCheckpointRequest {};
                    let got = consistency.send_request("get the checkpoint", request, |request| {
                        client.get_checkpoint(request)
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
            Self::Archive(log, location) => match log.read(name).await {
                Ok(content) => Ok(content.map(Vec::from)),
                Err(error) if ArchiveError::from(error.clone()).damaged_path().is_some() => {
                    Err(missing_file_error(self, &format!("readable {name}")).with_cause(&error))
                }
                Err(error) => Err(unreachable_error(location, &error)),
            },
            Self::InMemoryFiles(files) => Ok(files.get(name).cloned()),
        }
    }

    /// Fetches the latest checkpoint as a signed note.
    pub(crate) async fn checkpoint(&self) -> Result<String, Failure> {
        let note = self.get(CHECKPOINT_PATH).await?;
        let note = note.ok_or_else(|| missing_file_error(self, CHECKPOINT_PATH))?;
        Ok(String::from_utf8_lossy(&note).into_owned())
    }

    /// Fetches the hashes of a tile, falling back to the full tile if the partial tile has been removed.
    pub(crate) async fn fetch_hashes(&self, id: TileId) -> Result<Vec<Hash>, Failure> {
        let tile = self.get_tile_or_full(id).await?;
        let tile = tile.ok_or_else(|| missing_file_error(self, &id.to_string()))?;
        let hashes = decode_hashes(&tile).unwrap_or_default();
        Ok(hashes.iter().take(id.width.into()).copied().collect())
    }

    /// Fetches the leaves of a tile, returning `None` if they are not served.
    pub(crate) async fn leaves(
        &self,
        tile_index: u64,
        width: u16,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let id = TileId {
            level: TileLevel::Entries,
            index: tile_index,
            width,
        };
        let Some(bundle) = self.get_tile_or_full(id).await? else {
            return Ok(None);
        };
        let leaves = decode_bundle(&bundle).map_err(|error| {
            Failure::new(code::LOG_INVALID, format!("{id} is damaged")).with_cause(&error)
        })?;
        let leaves = leaves.into_iter().take(width.into());
        Ok(Some(leaves.map(<[u8]>::to_vec).collect()))
    }

    /// Returns true if the source marks leaves in this bundle as erased. A bundle that is merely missing may reappear.
    pub(crate) async fn is_marked_erased(&self, entry_tile: TileId) -> Result<bool, Failure> {
        let marker = format!("{entry_tile}{ERASED_SUFFIX}");
        match self {
            Self::Server(..) | Self::Archive(..) => Ok(false),
            Self::Web(site) => {
                Ok(site.is_gone(&entry_tile.to_string()).await?
                    || site.get(&marker).await?.is_some())
            }
            Self::Folder(folder) => Ok(folder.read(&marker)?.is_some()),
            Self::InMemoryFiles(files) => Ok(files.contains_key(&marker)),
        }
    }

    /// Returns the index below which a source of hashes declares its absent tiles as dropped, or 0.
    pub(crate) async fn declared_boundary(&self, absent_tile: u64) -> Result<u64, Failure> {
        let id = TileId {
            level: TileLevel::Hashes(0),
            index: absent_tile,
            width: TILE_WIDTH as u16,
        };
        match self {
            Self::Web(site) if site.is_gone(&id.to_string()).await? => Ok(u64::MAX),
            Self::Web(_) | Self::Folder(_) => Ok(parse_boundary(self.get(DROPPED_PATH).await?)),
            Self::Server(..) | Self::Archive(..) | Self::InMemoryFiles(_) => Ok(0),
        }
    }

    async fn get_tile_or_full(&self, id: TileId) -> Result<Option<Vec<u8>>, Failure> {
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
