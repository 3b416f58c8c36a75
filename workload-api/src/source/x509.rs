//! Automatically rotated X.509-SVIDs.
//!
//! Each update from the agent is validated as a relying party would validate it, and the last good one is served to
//! callers and TLS configurations. An SVID is returned only if it has not expired, its SPIFFE ID, certificate and key
//! match, and it verified against its own bundle on arrival. Identities and bundles that the agent stops sending are
//! dropped (Workload API, section 4.4). Reconnecting is handled by [`source`](super).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::bundle::BundleSet;
use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_identity::svid::x509::verify::{Usage, VerifiedX509Svid};
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_identity::tls;
use mintmark_identity::trust_domain::TrustDomain;
use rustls_pki_types::CertificateDer;
use tokio::time::Instant;

use super::bundles::X509Bundles;
use super::outgoing_roots::OutgoingRoots;
use super::{Settings, SourceTask, UpdateFeed, Watch};
use crate::client::x509::{X509Identity, X509Stream, X509Update};
use crate::client::{Client, X509Authorities};
use crate::error::{ClientError, Error, SourceError};
use crate::limits::Limits;

/// A validated identity of this process.
#[derive(Debug, Clone)]
pub struct HeldIdentity {
    /// The SVID with its key.
    pub svid: Arc<X509Svid>,
    /// A label set by the operator to distinguish identities. It has no security meaning.
    pub hint: String,
}

impl PartialEq for HeldIdentity {
    fn eq(&self, other: &Self) -> bool {
        self.hint == other.hint
            && self.svid.chain() == other.svid.chain()
            && self
                .svid
                .private_key()
                .ct_eq(other.svid.private_key().expose())
    }
}

/// A validated snapshot of this process's SVIDs and bundles. Each snapshot replaces the previous one entirely.
#[derive(Debug, Clone, PartialEq)]
pub struct X509Context {
    identities: Vec<HeldIdentity>,
    /// The ID of the root that each identity chains to.
    anchor_ids: Vec<String>,
    bundles: X509Bundles,
}

impl X509Context {
    /// Validates an update.
    ///
    /// # Errors
    /// [`ClientError::Malformed`] with the first problem found.
    pub fn check(update: X509Update, limits: &Limits, now: Timestamp) -> Result<Self, ClientError> {
        limits.check_identities(update.identities.len())?;
        let mut authorities = update.federated;
        let mut own = BTreeSet::new();
        for identity in &update.identities {
            let domain = identity.spiffe_id.trust_domain();
            if own.insert(domain.clone()) {
                authorities.insert(domain.clone(), identity.bundle.clone());
            } else if authorities.get(domain) != Some(&identity.bundle) {
                return Err(ClientError::malformed(
                    "bundle",
                    format!("conflicting bundles for {domain}"),
                ));
            }
        }
        let bundles = X509Bundles::new(&authorities, limits)?;
        let (identities, anchor_ids) = update
            .identities
            .into_iter()
            .map(|identity| checked(identity, &bundles, now))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            identities,
            anchor_ids,
            bundles,
        })
    }

    /// Returns all identities in the agent's order. There is at least one, and the first is the default.
    #[must_use]
    pub fn identities(&self) -> &[HeldIdentity] {
        &self.identities
    }

    /// Returns each identity with the ID of its root.
    pub(super) fn anchored_identities(&self) -> impl Iterator<Item = (&HeldIdentity, &String)> {
        self.identities.iter().zip(&self.anchor_ids)
    }

    /// Returns the default identity (Workload API, section 8).
    #[must_use]
    pub fn default_identity(&self) -> Option<&HeldIdentity> {
        self.identities.first()
    }

    /// Returns the identity with this hint. It never falls back to the default identity.
    #[must_use]
    pub fn identity_with_hint(&self, hint: &str) -> Option<&HeldIdentity> {
        self.identities
            .iter()
            .find(|identity| identity.hint == hint)
    }

    /// Converts the snapshot back to the form that the agent sends, for example to write it to files.
    #[must_use]
    pub fn to_update(&self) -> X509Update {
        let mut federated: BTreeMap<TrustDomain, X509Authorities> = self
            .bundles
            .as_set()
            .iter()
            .map(|bundle| {
                let der = bundle
                    .all_x509_authorities()
                    .map(|anchor| anchor.certificate.clone());
                (bundle.trust_domain.clone(), der.collect())
            })
            .collect();
        let bundles = federated.clone();
        let identities = self.identities.iter().map(|identity| {
            let spiffe_id = identity.svid.spiffe_id();
            let domain = spiffe_id.trust_domain();
            federated.remove(domain);
            X509Identity {
                spiffe_id: spiffe_id.clone(),
                chain: identity
                    .svid
                    .chain()
                    .iter()
                    .map(|der| der.to_vec())
                    .collect(),
                private_key: identity.svid.private_key().clone(),
                bundle: bundles.get(domain).cloned().unwrap_or_default(),
                hint: identity.hint.clone(),
            }
        });
        let identities = identities.collect();
        X509Update {
            identities,
            federated,
        }
    }

    /// Returns the bundles of the local and the federated trust domains.
    #[must_use]
    pub const fn bundles(&self) -> &X509Bundles {
        &self.bundles
    }
}

fn checked(
    identity: X509Identity,
    bundles: &X509Bundles,
    now: Timestamp,
) -> Result<(HeldIdentity, String), ClientError> {
    let wrong =
        |error: &dyn std::fmt::Display| ClientError::malformed("x509_svid", error.to_string());
    let chain: Vec<CertificateDer<'static>> = identity
        .chain
        .into_iter()
        .map(CertificateDer::from)
        .collect();
    let svid = X509Svid::new(chain, identity.private_key).map_err(|error| wrong(&error))?;
    if *svid.spiffe_id() != identity.spiffe_id {
        return Err(ClientError::malformed(
            "spiffe_id",
            "does not match the certificate",
        ));
    }
    let verified = bundles
        .verify_own_svid(svid.chain(), now)
        .map_err(|error| wrong(&error))?;
    let held = HeldIdentity {
        svid: Arc::new(svid),
        hint: identity.hint,
    };
    Ok((held, verified.anchor_id))
}

/// A source of up-to-date X.509-SVIDs and bundles for this process.
///
/// Clones share their state, and the source stops when the last clone is dropped.
///
/// It implements [`SvidSource`](tls::SvidSource) and [`BundleSource`](tls::BundleSource), so a TLS configuration built
/// from it uses the latest SVID and bundles in every handshake. [`mutual_tls`](Self::mutual_tls) builds such
/// configurations.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use mintmark_workload_api::X509Source;
///
/// let source = X509Source::from_env().await?;
/// println!("I am {}", source.svid()?.spiffe_id());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct X509Source {
    running: Arc<SourceTask<X509Context>>,
    outgoing_roots: Arc<OutgoingRoots>,
    /// Selects the identity to present; `None` selects the default.
    hint: Option<Arc<str>>,
    /// Set only in the private handles of supervised connections.
    has_grace: bool,
}

impl X509Source {
    /// Connects to the agent at `SPIFFE_ENDPOINT_SOCKET` and waits up to 30 seconds for the first SVIDs.
    ///
    /// # Errors
    /// [`Error::Endpoint`] if the variable is unset or invalid, or [`Error::Identity`] if the agent sends no SVID.
    pub async fn from_env() -> Result<Self, Error> {
        Ok(Self::start(Settings::resolve(None)?).await?)
    }

    /// Subscribes to the agent and waits for the first SVIDs.
    ///
    /// # Errors
    /// [`SourceError::Refused`] if the agent rejects the request permanently, or [`SourceError::NotReady`] on timeout.
    pub async fn start(settings: Settings) -> Result<Self, SourceError> {
        let source = Self::spawn(settings);
        source.running.wait_for_value(|_| true).await?;
        Ok(source)
    }

    /// Subscribes to the agent without waiting. Use this to [watch](Self::watch) events from the first connection
    /// attempt.
    #[must_use]
    pub fn spawn(settings: Settings) -> Self {
        let outgoing_roots = Arc::default();
        let feed = Svids(Arc::clone(&outgoing_roots));
        Self {
            running: Arc::new(SourceTask::spawn(feed, settings)),
            outgoing_roots,
            hint: None,
            has_grace: false,
        }
    }

    /// Returns a handle to this source that always uses the identity with this hint. Useful when a process has multiple
    /// identities.
    ///
    /// Waits for that identity with the same timeout as for the first SVIDs, in case its entry was only just created.
    ///
    /// # Errors
    /// [`SourceError::NoSuchHint`] if no identity has the hint.
    pub async fn with_hint(&self, hint: &str) -> Result<Self, SourceError> {
        let has_it = |context: &X509Context| context.identity_with_hint(hint).is_some();
        match self.running.wait_for_value(has_it).await {
            Err(SourceError::NotReady { .. }) if self.context().is_ok() => {
                Err(SourceError::NoSuchHint(hint.to_owned()))
            }
            found => found.map(|()| Self {
                hint: Some(Arc::from(hint)),
                ..self.clone()
            }),
        }
    }

    /// Returns the current SVID: the default one, or the one selected by [`with_hint`](Self::with_hint).
    ///
    /// # Errors
    /// [`SourceError::Withdrawn`] if the agent reports that this process no longer has an identity,
    /// [`SourceError::Expired`] if the SVID was not renewed in time, or [`SourceError::Refused`] if renewal was
    /// permanently refused.
    pub fn svid(&self) -> Result<Arc<X509Svid>, SourceError> {
        Ok(self.svid_and_anchor_id()?.0)
    }

    pub(crate) fn svid_and_anchor_id(&self) -> Result<(Arc<X509Svid>, String), SourceError> {
        let context = self.context()?;
        let mut identities = context.anchored_identities();
        let (identity, anchor_id) = match self.hint.as_deref() {
            Some(hint) => identities
                .find(|(identity, _)| identity.hint == hint)
                .ok_or_else(|| SourceError::NoSuchHint(hint.to_owned()))?,
            None => identities.next().ok_or(SourceError::Stopped)?,
        };
        Ok((self.current(identity)?, anchor_id.clone()))
    }

    /// Returns the current SVID with this hint.
    ///
    /// # Errors
    /// The errors of [`Self::svid`], or [`SourceError::NoSuchHint`] if no identity has the hint.
    pub fn svid_with_hint(&self, hint: &str) -> Result<Arc<X509Svid>, SourceError> {
        let context = self.context()?;
        let identity = context.identity_with_hint(hint);
        self.current(identity.ok_or_else(|| SourceError::NoSuchHint(hint.to_owned()))?)
    }

    fn current(&self, identity: &HeldIdentity) -> Result<Arc<X509Svid>, SourceError> {
        let not_after = identity.svid.validity().not_after;
        if not_after < self.running.settings().now() {
            let refusal = self.running.terminal_error();
            return Err(refusal.unwrap_or(SourceError::Expired { not_after }));
        }
        Ok(Arc::clone(&identity.svid))
    }

    /// Returns the current snapshot of all SVIDs and bundles.
    ///
    /// # Errors
    /// [`SourceError::Withdrawn`] if the agent reports that this process no longer has an identity.
    pub fn context(&self) -> Result<Arc<X509Context>, SourceError> {
        if self.has_grace {
            self.running.value_with_grace()
        } else {
            self.running.value()
        }
    }

    /// Returns a handle that keeps its SVIDs and bundles through a brief denial.
    pub(crate) fn with_grace(&self) -> Self {
        Self {
            has_grace: true,
            ..self.clone()
        }
    }

    pub(crate) fn grace_end(&self) -> Option<Instant> {
        self.running.grace_end()
    }

    /// Verifies a peer's chain, leaf first, against the current bundles.
    ///
    /// # Errors
    /// [`SourceError::NotAnSvid`] with the rule that the chain violates.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        usage: Usage,
    ) -> Result<VerifiedX509Svid, SourceError> {
        let now = self.running.settings().now();
        let context = self.context()?;
        Ok(context.bundles().verify(chain, now, usage)?)
    }

    pub(crate) fn outgoing_roots(&self) -> &OutgoingRoots {
        &self.outgoing_roots
    }

    pub(crate) fn settings(&self) -> &Settings {
        self.running.settings()
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.running.settings().clock)
    }

    /// Returns the reason why the cached SVIDs may be stale, or `None` if the source is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<Arc<ClientError>> {
        self.running.problem()
    }

    /// Subscribes to this source's events.
    ///
    /// ```no_run
    /// # async fn example(source: mintmark_workload_api::source::x509::X509Source) {
    /// use mintmark_workload_api::source::Event;
    ///
    /// let mut events = source.watch();
    /// while let Some(event) = events.next().await {
    ///     match event {
    ///         Event::Value(context) => println!("{} identities", context.identities().len()),
    ///         Event::Withdrawn(why) => println!("no identity any more: {why}"),
    ///         Event::Trouble(why) => println!("keeping what there is: {why}"),
    ///         _ => {}
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn watch(&self) -> Watch<X509Context> {
        self.running.watch()
    }
}

impl tls::SvidSource for X509Source {
    fn svid(&self) -> Option<Arc<X509Svid>> {
        Self::svid(self).ok()
    }
}

impl tls::BundleSource for X509Source {
    fn bundles(&self) -> Arc<BundleSet> {
        self.context()
            .map(|context| Arc::clone(context.bundles().as_set()))
            .unwrap_or_default()
    }
}

struct Svids(Arc<OutgoingRoots>);

impl UpdateFeed for Svids {
    type Value = X509Context;
    type Stream = X509Stream;

    async fn open(&self, mut client: Client) -> Result<X509Stream, ClientError> {
        client.watch_x509().await
    }

    async fn next(
        &self,
        stream: &mut X509Stream,
        settings: &Settings,
    ) -> Result<X509Context, ClientError> {
        let update = stream.next().await?;
        let context = X509Context::check(update, &settings.limits, settings.now())?;
        self.0.record(&context, settings.now());
        Ok(context)
    }
}
