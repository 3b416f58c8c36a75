//! The authorities that the agent uses to verify servers: bootstrapped from the configuration, updated by servers, and
//! persisted.
//!
//! - The authorities are always replaced as a set, and only with data from a verified server or statement. An older
//!   bundle never replaces a newer one.
//! - The file is replaced atomically, and eventually converges to the trusted bundle.
//! - [`ServerTrust::watch_saved_bundle_sequence`] reports only bundles that would still be trusted after a restart,
//!   together with the pin that they came with. Only [`ServerTrust::follow_cache`] waits for the disk.
//! - After the configured pin has changed, nothing is trusted until the new key has signed a statement.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use mintmark_identity::{
    bundle::Bundle,
    clock::Timestamp,
    cluster_trust::ClusterAuthorities,
    entropy::{Entropy, draw_u64},
    pem,
    svid::x509::CaCertificate,
    text,
    tls::ClusterAuthoritiesSource,
    trust_domain::TrustDomain,
};
use mintmark_proto::statement::{StatementError, VerifiedStatement};
use mintmark_runtime::{
    disk::{Disk, MODE_PUBLIC},
    sleep::sleep_or_forever,
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    cache::{AgentCache, state::AgentState},
    code,
    connection::timing::SLOW_RETRY,
    pinning::pin_store::PinStore,
};

/// A failure to load the initial trust bundle.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("{}: cannot read the trust bundle {}", code::NO_TRUST_ANCHOR, path.display())]
    Read {
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The bundle file contains neither a SPIFFE bundle document nor PEM-encoded CA certificates.
    #[error("{}: the trust bundle {} is neither a SPIFFE bundle nor PEM: {reason}", code::NO_TRUST_ANCHOR, path.display())]
    Malformed { path: PathBuf, reason: String },
    /// There is neither a bundle nor a pin.
    #[error(
        "{}: no trust bundle or trust-domain key pin is configured",
        code::NO_TRUST_ANCHOR
    )]
    NoTrustAnchor,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BundleUpdateOutcome {
    /// The bundle is now trusted.
    New,
    /// The bundle was already trusted.
    Same,
    /// The bundle is older than the trusted one, and was ignored.
    Older,
}

/// The authorities used to verify servers. Clones share state.
#[derive(Clone, Debug)]
pub struct ServerTrust {
    current: Arc<ArcSwap<ClusterAuthorities>>,
    replacement_count: Arc<watch::Sender<u64>>,
    /// Sequence number of the most recently persisted server bundle.
    watch_saved_sequence: Arc<watch::Sender<u64>>,
    /// The highest sequence received from a server or statement. Locked while the bundle changes.
    received_sequence: Arc<Mutex<u64>>,
    /// The file's content, if known. Locked while the file is written.
    on_disk: Arc<tokio::sync::Mutex<Option<Arc<ClusterAuthorities>>>>,
    /// Whether an operator has configured a new bundle. That bundle is used until the servers send an update.
    is_reconfigured: bool,
    /// Digest of the newly configured bundle. It is only recorded once a later bundle has been saved, so that the
    /// configured bundle is applied again if the agent restarts before then.
    given: Arc<Mutex<Option<ConfiguredBundle>>>,
    pins: PinStore,
    file: PathBuf,
    disk: Arc<dyn Disk>,
}

impl ClusterAuthoritiesSource for ServerTrust {
    fn cluster_authorities(&self) -> Option<Arc<ClusterAuthorities>> {
        Some(self.current_authorities())
    }
}

impl ServerTrust {
    /// Loads the saved bundle. The configured bundle is used instead if it has changed, or if the saved bundle is
    /// missing, unreadable or entirely expired.
    ///
    /// # Errors
    /// Fails if the configured bundle cannot be read, or there is neither a bundle nor a pin.
    pub fn open(
        disk: Arc<dyn Disk>,
        trust_domain: TrustDomain,
        file: PathBuf,
        configured_bundle_path: Option<&Path>,
        pins: PinStore,
        now: Timestamp,
    ) -> Result<Self, TrustError> {
        let is_pin_changing = pins.is_pin_changing();
        let kept = read_saved(disk.as_ref(), &file, &trust_domain)
            .filter(|kept| !is_pin_changing && has_valid_anchor(kept.bundle(), now));
        let configured_bundle_path = configured_bundle_path.filter(|path| {
            !is_pin_changing && !may_have_stolen_root(disk.as_ref(), path, &trust_domain, &pins)
        });
        let given = match configured_bundle_path {
            Some(path) => ConfiguredBundle::look(disk.as_ref(), path, &file),
            None => ConfiguredBundle::AsBefore,
        };
        let mut is_reconfigured =
            configured_bundle_path.is_some() && matches!(given, ConfiguredBundle::Anew { .. });
        let saved = kept.clone();
        let mut noted_later = None;
        let present = match (kept, configured_bundle_path, given) {
            (Some(kept), _, ConfiguredBundle::AsBefore) => kept,
            (kept, Some(path), given) => {
                noted_later = Some(given);
                let configured = read(disk.as_ref(), path, &trust_domain)?;
                if kept
                    .as_ref()
                    .is_none_or(|kept| !kept.shares_authority_with(&configured))
                {
                    pins.record_new_roots();
                }
                let stricter = kept.filter(|kept| only_lifts_post_quantum(&configured, kept));
                is_reconfigured &= stricter.is_none();
                stricter.unwrap_or_else(|| {
                    tracing::info!("switching to the configured trust bundle");
                    configured
                })
            }
            (Some(kept), None, _) => kept,
            (None, None, _) if pins.pin().is_some() => {
                ClusterAuthorities::trusting_whole_bundle(Bundle::empty(trust_domain).into())
            }
            (None, None, _) => return Err(TrustError::NoTrustAnchor),
        };
        let on_disk = saved.filter(|_| !is_reconfigured).map(Arc::new);
        // Only bundles from servers have meaningful sequence numbers.
        let received_sequence = on_disk.as_ref().and_then(|kept| kept.bundle().sequence);
        Ok(Self {
            current: Arc::new(ArcSwap::from_pointee(present)),
            replacement_count: Arc::new(watch::Sender::new(0)),
            watch_saved_sequence: Arc::new(watch::Sender::new(0)),
            received_sequence: Arc::new(Mutex::new(received_sequence.unwrap_or(0))),
            on_disk: Arc::new(tokio::sync::Mutex::new(on_disk)),
            is_reconfigured,
            given: Arc::new(Mutex::new(noted_later)),
            pins,
            file,
            disk,
        })
    }

    /// Adopts the sealed cache's bundle if it is newer than the saved bundle. The process may have stopped between the
    /// two writes, and the older bundle may no longer be able to verify the servers.
    pub fn update_from_cache(&self, cached: &AgentState) {
        let cached = cached.cluster_authorities.as_ref();
        if let Some(trust) = cached.filter(|trust| self.is_overtaken(trust.bundle())) {
            tracing::info!("the sealed cache has a newer trust bundle than the saved one");
            self.update(Arc::clone(trust));
        }
    }

    /// Returns true if the bundle cached at startup is newer than the trusted one.
    fn is_overtaken(&self, cached: &Bundle) -> bool {
        !self.is_reconfigured
            && !self.pins.is_pin_changing()
            && cached.sequence > self.current_authorities().bundle().sequence
    }

    #[must_use]
    pub fn current_authorities(&self) -> Arc<ClusterAuthorities> {
        self.current.load_full()
    }

    /// See [`ClusterAuthorities::is_post_quantum`].
    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        self.current.load().is_post_quantum()
    }

    /// Adopts a verified bundle unless a newer bundle has already been received. Concurrent responses can arrive out of
    /// order, and servers may lag.
    pub fn update(&self, trust: Arc<ClusterAuthorities>) -> BundleUpdateOutcome {
        let mut received_sequence = self.received_sequence.lock();
        let sequence = trust.bundle().sequence.unwrap_or(0);
        if sequence < *received_sequence {
            return BundleUpdateOutcome::Older;
        }
        *received_sequence = sequence;
        if self.current_authorities() == trust {
            return BundleUpdateOutcome::Same;
        }
        self.current.store(trust);
        self.replacement_count
            .send_modify(|count| *count = count.saturating_add(1));
        BundleUpdateOutcome::New
    }

    /// Like [`Self::update`], for the bundle in a statement.
    ///
    /// # Errors
    /// See [`PinStore::accept_statement`].
    pub fn accept_statement(
        &self,
        statement: &VerifiedStatement,
    ) -> Result<BundleUpdateOutcome, StatementError> {
        self.pins.accept_statement(statement)?;
        Ok(self.update(Arc::clone(&statement.trust)))
    }

    /// Returns true if a newer bundle has already been received.
    #[must_use]
    pub fn is_outdated(&self, bundle: &Bundle) -> bool {
        let received_sequence = self.received_sequence.lock();
        bundle.sequence.unwrap_or(0) < *received_sequence
    }

    /// Watches the sequence number of the most recently persisted server bundle.
    #[must_use]
    pub fn watch_saved_bundle_sequence(&self) -> watch::Receiver<u64> {
        self.watch_saved_sequence.subscribe()
    }

    /// Whether any authority in the bundle is currently valid. If none is, no server can be verified.
    #[must_use]
    pub fn is_usable(&self, now: Timestamp) -> bool {
        has_valid_anchor(self.current_authorities().bundle(), now)
    }

    /// Returns the latest expiry if all authorities have expired.
    #[must_use]
    pub fn expired_at(&self, now: Timestamp) -> Option<Timestamp> {
        let present = self.current_authorities();
        let ends = present
            .bundle()
            .all_x509_authorities()
            .filter_map(|anchor| {
                let authority = CaCertificate::parse(&anchor.certificate).ok()?;
                Some(authority.validity().not_after)
            });
        ends.max().filter(|end| *end < now)
    }

    /// Watches a counter that increases whenever the bundle is replaced.
    #[must_use]
    pub fn watch_bundle_changes(&self) -> watch::Receiver<u64> {
        self.replacement_count.subscribe()
    }

    /// Saves the trusted bundle and the pin if necessary. Returns true if both are on disk.
    async fn save(&self) -> bool {
        // A changed pin must not be recorded beside the old pin's bundle, so it is read first and written last.
        let save_pins = self.pins.save();
        let saved = async {
            // Once the new roots are saved, a restart can no longer tell that they were new.
            if self.pins.has_new_roots() {
                save_pins.await?;
                return self.save_bundle().await;
            }
            self.save_bundle().await?;
            save_pins.await
        };
        let saved = saved.await;
        if let Err(error) = &saved {
            tracing::error!(code = %code::DISK, %error, "failed to save the trust bundle or the pin");
        }
        saved.is_ok()
    }

    async fn save_bundle(&self) -> io::Result<()> {
        // Serialize writes, so that the latest bundle is written last.
        let mut on_disk = self.on_disk.lock().await;
        let present = self.current_authorities();
        // The bundle is empty while the agent has only a pin.
        let is_empty = present.bundle().x509.is_empty();
        if is_empty || on_disk.as_ref() == Some(&present) {
            return Ok(());
        }
        *on_disk = None;
        let document = present.to_document();
        let (disk, file) = (Arc::clone(&self.disk), self.file.clone());
        let given = {
            let given = self.given.lock();
            given.clone()
        };
        self.disk
            .run(move || {
                disk.write_atomic(&file, &document, MODE_PUBLIC)?;
                given.map_or(Ok(()), |given| given.note(disk.as_ref(), &file))
            })
            .await??;
        *self.given.lock() = None;
        *on_disk = Some(present);
        Ok(())
    }

    /// Adopts each new bundle from servers, and saves every change of the bundle or the pin, with retries.
    pub async fn follow_cache(
        self,
        entropy: Arc<dyn Entropy>,
        cache: AgentCache,
        stop: CancellationToken,
    ) {
        let mut changes = cache.watch();
        let mut backoff = SLOW_RETRY;
        // Skip the bundle cached at startup, since `update_from_cache` has already adopted it or a newer bundle is in
        // use.
        let mut taken = Some(cache.current())
            .filter(|state| !state.is_confirmed)
            .and_then(|state| state.cluster_authorities.clone());
        let (mut bundles, mut pins) = (self.watch_bundle_changes(), self.pins.watch());
        // The sequence of the last bundle that was adopted from the cache.
        let adopted = watch::Sender::new(None);
        let adopting = async {
            loop {
                let state = Arc::clone(&changes.borrow_and_update());
                // Adopt each bundle only once, since a statement may have provided a newer bundle in the meantime.
                if let Some(trust) = &state.cluster_authorities
                    && taken.as_ref().is_none_or(|old| !Arc::ptr_eq(old, trust))
                {
                    self.update(Arc::clone(trust));
                    taken = Some(Arc::clone(trust));
                }
                let sequence = state.is_confirmed.then_some(state.bundle_sequence);
                adopted.send_if_modified(|last| std::mem::replace(last, sequence) != sequence);
                drop(state);
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let mut sequences = adopted.subscribe();
        let saving = async {
            let mut delay = None;
            loop {
                // Changes come before the stop, so that they are flushed.
                tokio::select! {
                    biased;
                    _ = sequences.changed() => {}
                    _ = bundles.changed() => {}
                    _ = pins.changed() => {}
                    () = stop.cancelled() => return,
                    () = sleep_or_forever(delay) => {}
                }
                let sequence = sequences.borrow_and_update().unwrap_or(0);
                delay = if self.save().await {
                    backoff.reset();
                    self.watch_saved_sequence
                        .send_if_modified(|kept| std::mem::replace(kept, sequence) != sequence);
                    None
                } else {
                    Some(backoff.next_delay(draw_u64(entropy.as_ref())))
                };
            }
        };
        // They run side by side, so that a stalled disk does not keep a revoked authority trusted.
        tokio::select! {
            biased;
            () = adopting => {}
            () = saving => {}
        }
    }
}

/// Whether the configured bundle has changed since it was last used. A changed bundle takes effect, but an unchanged
/// bundle must not override newer bundles from the servers.
#[derive(Clone, Debug)]
enum ConfiguredBundle {
    AsBefore,
    Anew { digest: String },
}

impl ConfiguredBundle {
    fn look(disk: &dyn Disk, configured: &Path, kept: &Path) -> Self {
        let Ok(content) = disk.read(configured) else {
            return Self::AsBefore;
        };
        let digest = hex::encode(Sha256::digest(content));
        match disk.read(&Self::file(kept)) {
            Ok(known) if known == digest.as_bytes() => Self::AsBefore,
            _ => Self::Anew { digest },
        }
    }

    /// Records the bundle's digest, so that it is not applied again.
    fn note(&self, disk: &dyn Disk, kept: &Path) -> io::Result<()> {
        let Self::Anew { digest } = self else {
            return Ok(());
        };
        disk.write_atomic(&Self::file(kept), digest.as_bytes(), MODE_PUBLIC)
    }

    fn file(kept: &Path) -> PathBuf {
        kept.with_extension("origin")
    }
}

/// Returns true if `saved` requires ML-DSA, and `configured` has the same classical roots. A published bundle, such as the
/// chart's, changes with every rotation, and must not make the agent accept classical servers after each restart.
fn only_lifts_post_quantum(configured: &ClusterAuthorities, saved: &ClusterAuthorities) -> bool {
    let [new, known] = [configured, saved]
        .map(|trust| BTreeSet::from_iter(trust.bundle().x509.iter().map(|root| &root.certificate)));
    saved.is_post_quantum() && new == known
}

/// Whether any X.509 authority of a bundle is valid now.
#[must_use]
pub fn has_valid_anchor(bundle: &Bundle, now: Timestamp) -> bool {
    bundle.all_x509_authorities().any(|anchor| {
        CaCertificate::parse(&anchor.certificate)
            .is_ok_and(|authority| authority.validity().contains(now))
    })
}

/// Returns true if the bundle file has a root from before the last replacement of the trust-domain key.
fn may_have_stolen_root(
    disk: &dyn Disk,
    path: &Path,
    domain: &TrustDomain,
    pins: &PinStore,
) -> bool {
    let is_suspect = pins.replaced_at().is_some_and(|replaced_at| {
        read(disk, path, domain).is_ok_and(|configured| {
            let roots = configured.bundle().all_x509_authorities();
            let mut roots = roots.filter_map(|root| CaCertificate::parse(&root.certificate).ok());
            roots.any(|root| root.validity().not_before <= replaced_at)
        })
    });
    if is_suspect {
        tracing::info!(
            path = %path.display(),
            "ignoring the configured bundle, which has a root from before the trust-domain key was replaced"
        );
    }
    is_suspect
}

fn read_saved(disk: &dyn Disk, path: &Path, domain: &TrustDomain) -> Option<ClusterAuthorities> {
    match read(disk, path, domain) {
        Ok(saved) => Some(saved),
        Err(TrustError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, "ignoring the saved trust bundle");
            None
        }
    }
}

fn read(
    disk: &dyn Disk,
    path: &Path,
    domain: &TrustDomain,
) -> Result<ClusterAuthorities, TrustError> {
    let read = |source| TrustError::Read {
        path: path.to_owned(),
        source,
    };
    let malformed = |reason: String| TrustError::Malformed {
        path: path.to_owned(),
        reason,
    };
    let content = disk.read(path).map_err(read)?;
    let text = text::decode_text(&content).map_err(|error| malformed(error.to_string()))?;
    if text.trim_start().starts_with('{') {
        let (trust, skipped) = ClusterAuthorities::from_document(domain, text.as_bytes())
            .map_err(|error| malformed(error.to_string()))?;
        if trust.bundle().all_x509_authorities().next().is_none() {
            let first = skipped.first().map(|key| format!(": {}", key.reason));
            let why = first.unwrap_or_default();
            return Err(malformed(format!("it has no X.509 authority{why}")));
        }
        for key in skipped {
            tracing::warn!(path = %path.display(), ?key, "cannot parse an authority in the configured bundle");
        }
        return Ok(trust);
    }
    let certificates =
        pem::parse_certificates(text.as_bytes()).map_err(|error| malformed(error.to_string()))?;
    if certificates.is_empty() {
        return Err(malformed("it contains no certificate".to_owned()));
    }
    let (bundle, skipped) = Bundle::from_certificates(domain, &certificates)
        .map_err(|error| malformed(error.to_string()))?;
    for key in skipped {
        tracing::warn!(path = %path.display(), ?key, "cannot use an authority in the configured bundle");
    }
    Ok(ClusterAuthorities::trusting_whole_bundle(Arc::new(bundle)))
}

#[cfg(test)]
mod tests;
