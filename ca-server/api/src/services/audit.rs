//! `mintmark.audit.v1`: read access to the audit log.
//!
//! Administrators and operators receive only the events within their scope. This also applies when following the log:
//! if a caller loses access, its stream ends within a second, even when the log is idle. Checkpoints and inclusion
//! proofs are public. Tiles are served individually, for commands that copy or search the log. A search returns only
//! matching events.
//!
//! A call can request a fresh read (`consistency`). For streams, this applies to the start of the stream. Reading is
//! implemented in `mintmark_audit::tail`, and checkpoint signing in `mintmark_audit::checkpoint`.

use std::iter;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::time::Duration;

use async_stream::try_stream;
use futures_util::{Stream, StreamExt as _};
use mintmark_access::{Action, ScopedState};
use mintmark_audit::AuditLog;
use mintmark_audit::hashes::HashesError;
use mintmark_audit::published::{HASH_WAIT_MAX, LogClient, PublishedLog, TileError};
use mintmark_audit::released::THROTTLE_WAIT_MAX;
use mintmark_audit::search::{SearchBatch, SearchError, accepted_losses};
use mintmark_audit::tail::{LeafChunk, LeavesError, TailError, TailRequest, read_when_stored};
use mintmark_governance::role::Permission;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_runtime::task::Tasks;
use mintmark_state::State;
use mintmark_tlog::tile::TILE_WIDTH;
use prost::Message as _;
use tonic::{Request, Response, Status};

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::request::query_limiter::QuerySlot;
use crate::request::stream_caller::StreamCaller;

/// Implements `mintmark.audit.v1.Audit`.
#[derive(Debug, Clone)]
pub struct AuditService {
    pub guard: RequestGuard,
    pub audit: AuditLog,
    /// The part of the log that is covered by signed checkpoints.
    pub published_log: PublishedLog,
    /// Open streams end when these tasks are cancelled.
    pub tasks: Tasks,
}

type TailStream = Pin<Box<dyn Stream<Item = Result<wire::TailResponse, Status>> + Send>>;
type SearchStream = Pin<Box<dyn Stream<Item = Result<wire::SearchResponse, Status>> + Send>>;

/// How far back from the end of the log to look for a tenant's latest events.
const LOOK_BACK_MAX: u64 = 100_000;
/// Maximum number of events per search response, about 256 KiB.
const SEARCH_RESULTS_MAX: usize = 256;

impl wire::audit_server::Audit for AuditService {
    type TailStream = TailStream;
    type SearchStream = SearchStream;

    async fn get_log_info(
        &self,
        request: Request<wire::GetLogInfoRequest>,
    ) -> Result<Response<wire::LogInfo>, Status> {
        let _permit = self.guard.authorize(&request, Action::GetLogInfo).await?;
        let info = self.guard.consensus.read(log_info)?;
        Ok(Response::new(info))
    }

    async fn tail(
        &self,
        request: Request<wire::TailRequest>,
    ) -> Result<Response<TailStream>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::TailAudit).await?;
        let mut follower = StreamCaller::from_request(&request, Action::TailAudit);
        let wire::TailRequest {
            start,
            follow,
            limit,
            from_end,
        } = request.into_inner();
        let mut asked = TailRequest {
            start,
            follow,
            limit,
            from_end,
        };
        let mut left = u64::MAX;
        let consensus = &self.guard.consensus;
        if !consensus.read(|state| permit.view(state).is_unrestricted()) {
            // The limit counts only the events that are visible to the caller.
            left = if limit == 0 { u64::MAX } else { limit };
            asked.limit = 0;
            if from_end {
                let mut turn = self.guard.acquire_query_slot(&caller).await;
                let last = self.start_of_last_visible(&mut follower, &mut turn, start);
                asked.start = last.await?;
                asked.from_end = false;
            }
        }
        let chunks = self
            .audit
            .reader()
            .tail(asked, self.tasks.cancellation_token());
        let chunks = chunks.map_err(ApiError::from)?;
        let stream = watched(self.guard.clone(), follower, chunks, left);
        Ok(Response::new(Box::pin(stream)))
    }

    async fn get_checkpoint(
        &self,
        request: Request<wire::GetCheckpointRequest>,
    ) -> Result<Response<wire::GetCheckpointResponse>, Status> {
        let _permit = self
            .guard
            .authorize(&request, Action::GetCheckpoint)
            .await?;
        let last = self
            .guard
            .consensus
            .read(|state| state.published_checkpoint().cloned());
        let last = last.ok_or(ApiError::NoCheckpoint)?;
        Ok(Response::new(wire::GetCheckpointResponse {
            note: last.note,
            size: last.size,
        }))
    }

    async fn get_inclusion_proof(
        &self,
        request: Request<wire::GetInclusionProofRequest>,
    ) -> Result<Response<wire::GetInclusionProofResponse>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::GetInclusionProof)
            .await?;
        let wire::GetInclusionProofRequest {
            leaf_index,
            tree_size,
        } = request.into_inner();
        let (size, signed) = self.guard.consensus.read(|state| {
            (
                state.audit_size(),
                state.published_checkpoint().map_or(0, |last| last.size),
            )
        });
        let tree_size = proof_size(leaf_index, tree_size, size, signed)?;
        // Proofs are public, but only callers who may read the log can use the archive without limit.
        let _archive_permit = match mintmark_access::decide(&caller, Action::TailAudit) {
            Ok(_) => None,
            Err(_) => {
                let permit = self
                    .published_log
                    .throttle(0, leaf_index / TILE_WIDTH)
                    .await;
                permit.map_err(|error| tile_error("the proof", error))?
            }
        };
        let hashes = self.audit.hashes();
        // If this times out, building the proof below will fail because the hashes have not been recorded.
        let _ = tokio::time::timeout(HASH_WAIT_MAX, hashes.wait_for_size(tree_size)).await;
        let proof = hashes
            .prove_inclusion(leaf_index, tree_size)
            .await
            .map_err(ApiError::from)?;
        let hashes = proof.hashes.iter().map(|hash| hash.to_vec()).collect();
        let root = proof.root.to_vec();
        Ok(Response::new(wire::GetInclusionProofResponse {
            hashes,
            tree_size,
            root,
        }))
    }

    async fn get_tile(
        &self,
        request: Request<wire::GetTileRequest>,
    ) -> Result<Response<wire::GetTileResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::GetTile).await?;
        let path = request.into_inner().path;
        let id = path
            .parse()
            .map_err(|error| ApiError::invalid("path", format!("is {path:?}: {error}")))?;
        let content = self.published_log.tile(id, LogClient::Mintmark).await;
        let content = content.map_err(|error| tile_error(&path, error))?;
        Ok(Response::new(wire::GetTileResponse { content }))
    }

    async fn search(
        &self,
        request: Request<wire::SearchRequest>,
    ) -> Result<Response<SearchStream>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::SearchAudit).await?;
        let readable = |state: &State| permit.permitted_scopes(state, Permission::Read);
        let scopes = self.guard.consensus.read(readable);
        let follower = StreamCaller::from_request(&request, Action::SearchAudit);
        let asked = request.into_inner();
        let limit = match usize::try_from(asked.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };
        let (from_end, reports_gaps) = (asked.from_end, asked.report_gaps);
        let found = self
            .audit
            .search()
            .find_within(&scopes, asked.into(), from_end);
        let stream = watched_search(self.guard.clone(), follower, found, limit, reports_gaps);
        Ok(Response::new(Box::pin(stream)))
    }
}

impl AuditService {
    /// Returns the index at which the last `wanted` events visible to the caller begin, looking back at most
    /// `LOOK_BACK_MAX` events.
    async fn start_of_last_visible(
        &self,
        stream_caller: &mut StreamCaller,
        caller_turn: &mut QuerySlot,
        wanted: u64,
    ) -> Result<u64, ApiError> {
        let leaves = self.audit.reader().leaves;
        let size = leaves.head().size;
        let oldest = size
            .saturating_sub(LOOK_BACK_MAX)
            .max(leaves.first_available());
        let (mut first, mut end, mut seen) = (size, size, 0_u64);
        while end > oldest && seen < wanted {
            // A read within one bundle is never cut short at the end of the archive.
            let start = ((end - 1) / TILE_WIDTH * TILE_WIDTH).max(oldest);
            let read = read_when_stored(&*leaves, start, end, usize::MAX).await?;
            let decoded = read.iter().map(|bytes| wire::Leaf::decode(&**bytes));
            let decoded: Vec<_> = (start..).zip(decoded).collect();
            let in_sight = |view: &ScopedState<'_>| {
                let is_shown = |leaf: &wire::Leaf| view.can_see_leaf(leaf);
                let shown = decoded
                    .iter()
                    .filter(|(_, leaf)| leaf.as_ref().is_ok_and(is_shown));
                shown.map(|(index, _)| *index).collect::<Vec<u64>>()
            };
            let looked = |view: &ScopedState<'_>| caller_turn.run_timed(|| in_sight(view));
            let in_sight = stream_caller.read_as_caller(&self.guard, looked).await?;
            let missing = usize::try_from(wanted.saturating_sub(seen)).unwrap_or(usize::MAX);
            let before = in_sight.len().saturating_sub(missing);
            first = in_sight.get(before).copied().unwrap_or(first);
            seen = seen.saturating_add(in_sight.len() as u64);
            end = start;
        }
        Ok(first)
    }
}

/// Streams up to `limit` search results that are visible to the caller, for as long as it remains authorized.
fn watched_search(
    guard: RequestGuard,
    mut stream_caller: StreamCaller,
    found: impl Stream<Item = Result<SearchBatch, SearchError>> + Send,
    limit: usize,
    reports_gaps: bool,
) -> impl Stream<Item = Result<wire::SearchResponse, Status>> + Send {
    try_stream! {
        let (mut left, mut must_confirm) = (limit, reports_gaps);
        let mut found = pin!(found);
        while left > 0 && let Some(batch) = found.next().await {
            let batch = batch.map_err(ApiError::from)?;
            // A scan of the archive can run for a long time without a result.
            if batch.found.is_empty() || !batch.gaps.is_empty() {
                stream_caller.check(&guard).await?;
            }
            if std::mem::take(&mut must_confirm) && batch.gaps.is_empty() {
                yield wire::SearchResponse { reports_gaps, ..Default::default() };
            }
            for gaps in batch.gaps.chunks(SEARCH_RESULTS_MAX) {
                yield wire::SearchResponse { leaves: Vec::new(), gaps: gaps.to_vec(), reports_gaps };
            }
            for found in batch.found.chunks(SEARCH_RESULTS_MAX) {
                let seen = |view: &ScopedState<'_>| {
                    let seen = found.iter().filter(|found| view.can_see_leaf(&found.leaf));
                    seen.take(left).map(|found| found.bytes.to_vec()).collect::<Vec<_>>()
                };
                let leaves = stream_caller.read_as_caller(&guard, seen).await?;
                left = left.saturating_sub(leaves.len());
                if !leaves.is_empty() {
                    yield wire::SearchResponse { leaves, gaps: Vec::new(), reports_gaps };
                }
            }
        }
    }
}

pub(super) fn tile_error(path: &str, error: TileError) -> ApiError {
    match error {
        TileError::NotCheckpointed { checkpoint_size } => ApiError::OutsideAuditLog {
            item_name: path.to_owned(),
            size: checkpoint_size,
        },
        TileError::NotRecorded => {
            ApiError::NotReady("that part of the audit log is still being replicated")
        }
        error @ TileError::Erased => ApiError::Internal(error.to_string()),
        TileError::Throttled => ApiError::RateLimited {
            wait: THROTTLE_WAIT_MAX,
        },
        TileError::Released(error) => error.into(),
        TileError::Unreadable(error) => error.into(),
    }
}

/// Returns the log's identity and current head.
fn log_info(state: &State) -> Result<wire::LogInfo, ApiError> {
    let verifier = state
        .log_verifier()
        .ok_or(ApiError::NotReady("the cluster is not initialized"))?;
    let storage = state.audit_storage();
    Ok(wire::LogInfo {
        origin: verifier.name().to_owned(),
        vkey: verifier.to_string(),
        size: state.audit_size(),
        root: state.audit_root().to_vec(),
        epoch: state.epoch(),
        first_available: storage.dropped,
        first_local: storage.released,
        archived: storage.archived,
        archive_erased_end: storage.erased_end,
        gaps: [state.restore_gaps(), accepted_losses(storage)].concat(),
        clock_resets: storage.clock_resets.clone(),
    })
}

/// Chooses the tree size for a proof. Uses the requested size if given. Otherwise, prefers the last checkpoint, whose
/// root is signed, and uses the full log size if that checkpoint does not cover the leaf.
fn proof_size(leaf: u64, asked: u64, size: u64, signed: u64) -> Result<u64, ApiError> {
    let chosen = match asked {
        0 if leaf < signed => signed,
        0 => size,
        asked => asked,
    };
    if chosen > size {
        return Err(ApiError::OutsideAuditLog {
            item_name: format!("a tree of {chosen} leaves"),
            size,
        });
    }
    if leaf >= chosen {
        return Err(ApiError::OutsideAuditLog {
            item_name: format!("leaf {leaf}"),
            size: chosen,
        });
    }
    Ok(chosen)
}

/// How long a stream may be idle before the caller's authorization is rechecked.
const CALLER_RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Streams up to `left` events that are visible to the caller, for as long as it remains authorized.
fn watched(
    guard: RequestGuard,
    mut stream_caller: StreamCaller,
    chunks: impl Stream<Item = Result<LeafChunk, TailError>> + Send,
    mut left: u64,
) -> impl Stream<Item = Result<wire::TailResponse, Status>> + Send {
    try_stream! {
        let mut chunks = pin!(chunks);
        while left > 0 {
            let Ok(next) = tokio::time::timeout(CALLER_RECHECK_INTERVAL, chunks.next()).await else {
                stream_caller.check(&guard).await?;
                continue;
            };
            let Some(chunk) = next else { break };
            let chunk = chunk.map_err(ApiError::from)?;
            let seen = stream_caller.read_as_caller(&guard, |view| visible_ranges(view, &chunk)).await?;
            for run in seen {
                let length = usize::try_from(left).unwrap_or(usize::MAX).min(run.len());
                left = left.saturating_sub(length as u64);
                let run = run.start..run.start.saturating_add(length);
                if !run.is_empty() {
                    yield run_to_wire(&chunk, run);
                }
            }
        }
    }
}

/// Returns the index ranges of the chunk's events that are visible to the caller.
fn visible_ranges(view: &ScopedState<'_>, chunk: &LeafChunk) -> Vec<Range<usize>> {
    if view.is_unrestricted() {
        return iter::once(0..chunk.leaves.len()).collect();
    }
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (place, bytes) in chunk.leaves.iter().enumerate() {
        if !wire::Leaf::decode(&**bytes).is_ok_and(|leaf| view.can_see_leaf(&leaf)) {
            continue;
        }
        match runs.last_mut().filter(|last| last.end == place) {
            Some(last) => last.end = place.saturating_add(1),
            None => runs.push(place..place.saturating_add(1)),
        }
    }
    runs
}

fn run_to_wire(chunk: &LeafChunk, run: Range<usize>) -> wire::TailResponse {
    let leaves = chunk.leaves.get(run.clone()).unwrap_or_default();
    let hashes = chunk.leaf_hashes.get(run.clone()).unwrap_or_default();
    wire::TailResponse {
        first_index: chunk.first_index.saturating_add(run.start as u64),
        leaves: leaves.iter().map(|leaf| leaf.to_vec()).collect(),
        tree_size: chunk.tree_size,
        leaf_hashes: hashes.iter().map(|hash| hash.to_vec()).collect(),
    }
}

impl From<LeavesError> for ApiError {
    fn from(error: LeavesError) -> Self {
        match error {
            LeavesError::NotFetchedYet(leaf) => Self::LeavesMissing(leaf),
            LeavesError::BeyondEnd { size } => Self::OutsideAuditLog {
                item_name: "the end".to_owned(),
                size,
            },
            LeavesError::Store(error) => Self::Internal(error.to_string()),
            LeavesError::Dropped { first_available } => Self::AuditDropped(first_available),
            // The store's own errors name its address, which unauthenticated callers must not learn.
            LeavesError::Archive(error) => match error.damaged_path() {
                Some(path) => Self::AuditObjectDamaged(path.to_owned()),
                None => Self::AuditArchive("this server cannot read it".to_owned()),
            },
            LeavesError::NoArchive => {
                Self::AuditArchive("this server has no `[audit.archive]` section".to_owned())
            }
        }
    }
}

impl From<SearchError> for ApiError {
    fn from(error: SearchError) -> Self {
        match error {
            SearchError::NotReady { .. } => {
                Self::NotReady("the search index of the audit log is still being built")
            }
            SearchError::Index(error) => Self::Internal(error.to_string()),
            SearchError::Leaves(error) => error.into(),
        }
    }
}

impl From<TailError> for ApiError {
    fn from(error: TailError) -> Self {
        match error {
            TailError::OutOfRange { start, size } => Self::OutsideAuditLog {
                item_name: format!("leaf {start}"),
                size,
            },
            TailError::Leaves(error) => error.into(),
            TailError::ShuttingDown => Self::ShuttingDown,
        }
    }
}

impl From<HashesError> for ApiError {
    fn from(error: HashesError) -> Self {
        match error {
            HashesError::Leaves(error) => error.into(),
            HashesError::NotRecorded { size } => Self::LeavesMissing(size.saturating_sub(1)),
            HashesError::Store(_) | HashesError::Diverged { .. } | HashesError::Proof(_) => {
                Self::Internal(error.to_string())
            }
        }
    }
}

#[cfg(test)]
mod tests;
