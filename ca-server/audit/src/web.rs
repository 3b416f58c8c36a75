//! Serves the [`super::published`] log over unauthenticated HTTP (C2SP tlog-tiles) at `/audit/LOG/checkpoint` and
//! `/audit/LOG/tile/…`, where LOG is the last segment of the origin.
//!
//! Leaves contain identities, so they are served only if `listen.audit_tiles` allows it. Requests for invalid paths do
//! not access the disk, and concurrent reads are limited across all clients, as is the rate of archive reads.

use std::str::FromStr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{HeaderName, StatusCode, Uri, header};
use mintmark_runtime::caller_log::CallerLogLimiter;
use mintmark_tlog::tile::{TILE_HEIGHT, TileId, TileLevel};
use thiserror::Error;
use tokio::sync::Semaphore;

use super::published::{LogClient, PublishedLog, TileError};
use super::tail::LeavesError;

/// Maximum number of concurrent tile reads. Each read briefly occupies a thread that is shared with the log's own I/O.
const READS_MAX: usize = 8;

/// Cache policy for immutable data: one year, which caches treat as forever.
const IMMUTABLE: &str = "public, max-age=31536000, immutable";
/// Cache policy for the checkpoint, which changes at most once a second.
const CACHE_BRIEFLY: &str = "public, max-age=1";
const BYTES: &str = "application/octet-stream";
const TEXT: &str = "text/plain; charset=utf-8";

/// The value of `listen.audit_tiles`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServedTiles {
    /// Serve no part of the audit log.
    Off,
    /// Serve checkpoints and hashes.
    #[default]
    Hashes,
    /// Serve the leaves too.
    Everything,
}

/// An invalid value for `listen.audit_tiles`.
#[derive(Debug, Error)]
#[error("is {0:?}, but must be one of off, hashes, everything")]
pub struct ParseServedTilesError(String);

impl FromStr for ServedTiles {
    type Err = ParseServedTilesError;

    fn from_str(text: &str) -> Result<Self, ParseServedTilesError> {
        match text {
            "off" => Ok(Self::Off),
            "hashes" => Ok(Self::Hashes),
            "everything" => Ok(Self::Everything),
            _ => Err(ParseServedTilesError(text.to_owned())),
        }
    }
}

struct WebLog {
    log: PublishedLog,
    served_tiles: ServedTiles,
    reads: Semaphore,
    lines: CallerLogLimiter,
}

/// Returns the router for the log. It has no routes if serving is disabled.
pub fn audit_log_router(log: PublishedLog, served_tiles: ServedTiles) -> Router {
    if served_tiles == ServedTiles::Off {
        return Router::new();
    }
    let web = WebLog {
        log,
        served_tiles,
        reads: Semaphore::new(READS_MAX),
        lines: CallerLogLimiter::default(),
    };
    Router::new()
        .route("/audit/{*path}", get(show))
        .with_state(Arc::new(web))
}

/// A resource in the tlog-tiles layout.
#[derive(Debug, PartialEq, Eq)]
enum LogResource {
    Checkpoint,
    Tile(TileId),
}

/// Parses the raw path without normalizing it, since each alternative spelling would be cached separately.
fn parse(uri: &Uri) -> Option<(&str, LogResource)> {
    let path = uri.path().strip_prefix("/audit/")?;
    let (log, rest) = path.split_once('/')?;
    if uri.query().is_some() || log.is_empty() {
        return None;
    }
    let resource = match rest {
        "checkpoint" => LogResource::Checkpoint,
        tile => LogResource::Tile(tile.parse().ok()?),
    };
    Some((log, resource))
}

async fn show(State(web): State<Arc<WebLog>>, uri: Uri) -> Result<Response, WebLogError> {
    let (log, resource) = parse(&uri).ok_or(WebLogError::NoSuchPath)?;
    let origin = web.log.origin().ok_or(WebLogError::NoCheckpoint)?;
    let current = last_part(&origin);
    if log != current {
        return Err(match epoch(log) < epoch(current) {
            true => WebLogError::Ended(origin),
            false => WebLogError::NoSuchPath,
        });
    }
    match resource {
        LogResource::Checkpoint => {
            let last = web.log.checkpoint().ok_or(WebLogError::NoCheckpoint)?;
            Ok(answer(StatusCode::OK, TEXT, CACHE_BRIEFLY, last.note))
        }
        LogResource::Tile(id) => {
            if id.level == TileLevel::Entries && web.served_tiles != ServedTiles::Everything {
                return Err(WebLogError::Leaves);
            }
            let (height, ..) = id.node_range();
            // Archive reads have their own limit, so that a slow archive does not delay local tiles.
            let _place = match web.log.throttle(height / TILE_HEIGHT, id.index).await? {
                None => web.reads.acquire().await.ok(),
                permit => permit,
            };
            let tile = web.log.tile(id, LogClient::ThirdParty).await;
            if let Err(TileError::Unreadable(error)) = &tile
                && web.lines.may_log_deduplicated("", "unreadable")
            {
                tracing::error!(%error, "failed to serve part of the audit log");
            }
            let tile = tile?;
            Ok(answer(StatusCode::OK, BYTES, IMMUTABLE, tile))
        }
    }
}

/// Returns the last segment of an origin, such as `2-9d58` for `example.org/audit/2-9d58`.
fn last_part(origin: &str) -> &str {
    origin.rsplit('/').next().unwrap_or_default()
}

/// Parses the epoch from the last segment of an origin, or returns `u64::MAX` if it has none.
fn epoch(log: &str) -> u64 {
    let digits = log.split('-').next().unwrap_or_default();
    digits.parse().unwrap_or(u64::MAX)
}

fn answer(
    status: StatusCode,
    kind: &'static str,
    caching: &'static str,
    body: impl IntoResponse,
) -> Response {
    let headers: [(HeaderName, &str); 3] = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, caching),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

/// An error whose message is sent to the client.
#[derive(Debug, Error)]
enum WebLogError {
    #[error(
        "Not found. The log is at /audit/LOG/checkpoint, and its tiles (C2SP tlog-tiles) are in the same \
         directory."
    )]
    NoSuchPath,
    #[error(
        "This log ended when its cluster was restored. It continues as {0}, at /audit/{log}/checkpoint, with a \
         new key: request it from the operator.", log = last_part(.0)
    )]
    Ended(String),
    #[error("No checkpoint has been signed yet. Try again in a few seconds.")]
    NoCheckpoint,
    #[error(
        "Audit events contain identities and are not served here. To serve them, an operator can set \
         listen.audit_tiles = \"everything\"."
    )]
    Leaves,
    #[error(transparent)]
    Tile(#[from] TileError),
}

impl IntoResponse for WebLogError {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::NoSuchPath | Self::Tile(TileError::NotCheckpointed { .. }) => {
                StatusCode::NOT_FOUND
            }
            Self::Ended(_) => StatusCode::GONE,
            Self::Leaves => StatusCode::FORBIDDEN,
            Self::Tile(TileError::Erased | TileError::Released(LeavesError::Dropped { .. })) => {
                StatusCode::GONE
            }
            Self::Tile(TileError::Throttled) => StatusCode::TOO_MANY_REQUESTS,
            Self::NoCheckpoint | Self::Tile(TileError::NotRecorded | TileError::Released(_)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Tile(TileError::Unreadable(_)) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        answer(status, TEXT, "no-store", format!("{self}\n"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_dropped_tile_is_gone_and_an_archive_failure_is_temporary() {
        let status = |error: LeavesError| {
            let error = TileError::from(crate::hashes::HashesError::from(error));
            WebLogError::from(error).into_response().status()
        };
        assert_eq!(
            status(LeavesError::Dropped {
                first_available: 256
            }),
            StatusCode::GONE
        );
        assert_eq!(
            status(LeavesError::NoArchive),
            StatusCode::SERVICE_UNAVAILABLE
        );
    }

    #[test]
    fn a_resource_has_one_path() {
        let uri = |path: &str| path.parse::<Uri>().unwrap();
        assert_eq!(
            parse(&uri("/audit/3-9d58/checkpoint")),
            Some(("3-9d58", LogResource::Checkpoint))
        );
        let tile = "tile/entries/x001/002.p/7";
        assert_eq!(
            parse(&uri(&format!("/audit/3/{tile}"))),
            Some(("3", LogResource::Tile(tile.parse().unwrap())))
        );
        for path in [
            "/audit/",
            "/audit/3",
            "/audit/3/",
            "/audit/3/checkpoint/",
            "/audit/3/checkpoint?again",
            "/audit/3/check%70oint",
            "/audit//checkpoint",
            "/audit/3//tile/0/000",
            "/audit/3/tile/0/0",
            "/audit/3/tile/0/%30%30%30",
            "/audit/3/tile/data/000",
            "/audit/3/../2/checkpoint",
        ] {
            assert_eq!(parse(&uri(path)), None, "{path}");
        }
    }

    #[test]
    fn logs_before_a_restore_are_told_from_what_was_never_one() {
        let current = epoch(last_part("example.org/audit/10-9d58"));
        for (log, has_ended) in [
            ("9-77aa", true),
            ("9", true),
            ("10-77aa", false),
            ("11", false),
            ("x", false),
        ] {
            assert_eq!(epoch(log) < current, has_ended, "{log}");
        }
    }
}
