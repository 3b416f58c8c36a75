//! A federation partner that only polls the bundle endpoint, with the product's fetcher and schedule.
//!
//! It never acknowledges anything, and authenticates the endpoint with the last bundle that it fetched. Each fetch goes
//! to the next running server, as through a load balancer.

use std::sync::Arc;
use std::time::Duration;

use mintmark_federation::fetch::BundleFetcher;
use mintmark_federation::settings::FetchSettings;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::federation::{
    BundleEndpoint, EndpointProfile, EndpointUrl, next_fetch_delay,
};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_runtime::error_text::describe_with_causes;

use super::world::SharedWorld;

/// CA TTL in its runs. It leaves room for a full wait before the activation deadline.
pub const PARTNER_CA_TTL_SECONDS: u64 = 400;
pub const PARTNER_MACHINE: &str = "partner";
pub const BUNDLE_ENDPOINT_PORT: u16 = 8443;

/// What the partner knows.
#[derive(Debug, Clone)]
pub struct PartnerState {
    /// The bundle of the invitation, until a fetch replaces it.
    pub bundle: Arc<Bundle>,
    pub invited_at: Duration,
    /// When the last successful fetch since the invitation started.
    pub fetched_at: Option<Duration>,
    /// The longest run of failed fetches since the invitation.
    pub longest_failure_run: u32,
    /// Why the last fetch could not authenticate the endpoint.
    pub trust_problem: Option<String>,
}

impl PartnerState {
    pub fn invited(bundle: Arc<Bundle>, invited_at: Duration) -> Self {
        Self {
            bundle,
            invited_at,
            fetched_at: None,
            longest_failure_run: 0,
            trust_problem: None,
        }
    }
}

/// Polls from each invitation until the next one.
pub async fn run_partner(world: SharedWorld) -> turmoil::Result {
    let fetcher = BundleFetcher {
        host: world.machine(PARTNER_MACHINE).start_process(),
        settings: FetchSettings {
            allows_private_addresses: true,
            ..FetchSettings::default()
        },
    };
    loop {
        let partner = world.wait_for(|inner| inner.partner.clone()).await;
        let invited_at = partner.invited_at;
        let invited_again = world
            .wait_for(|inner| (inner.partner.as_ref()?.invited_at != invited_at).then_some(()));
        tokio::select! {
            biased;
            () = invited_again => {}
            () = poll(&world, &fetcher, partner) => {}
        }
    }
}

async fn poll(world: &SharedWorld, fetcher: &BundleFetcher, mut partner: PartnerState) {
    let mut failures = 0;
    for turn in 0_usize.. {
        let server = world.wait_for(|inner| inner.servers.keys().cycle().nth(turn).cloned());
        let server = server.await;
        let (started_at, domain) = (world.time.elapsed(), partner.bundle.trust_domain.clone());
        let url = EndpointUrl::parse(&format!("https://{server}:{BUNDLE_ENDPOINT_PORT}/"));
        let endpoint = BundleEndpoint {
            url: url.expect("the URL is valid"),
            profile: EndpointProfile::HttpsSpiffe(SpiffeId::server_id(&domain)),
        };
        let trusted = Some(Arc::clone(&partner.bundle));
        match fetcher.fetch(&domain, &endpoint, trusted).await {
            Ok(fetched) if fetched.bundle.sequence >= partner.bundle.sequence => {
                partner.bundle = Arc::new(fetched.bundle);
                (partner.fetched_at, partner.trust_problem, failures) = (Some(started_at), None, 0);
            }
            Ok(_) => failures += 1,
            Err(error) => {
                let problem = describe_with_causes(&error);
                partner.trust_problem =
                    (error.code() == code::PARTNER_UNTRUSTED).then_some(problem);
                failures += 1;
            }
        }
        partner.longest_failure_run = partner.longest_failure_run.max(failures);
        world.trace_event(
            PARTNER_MACHINE,
            &format!("polls {server}: {failures} failures"),
        );
        // A newer invitation wins over the result of a fetch that was in flight.
        if let Some(shared) = &mut world.lock().partner
            && shared.invited_at == partner.invited_at
        {
            *shared = partner.clone();
        }
        let jitter = draw_u64(&*fetcher.host.entropy);
        tokio::time::sleep(next_fetch_delay(Some(&partner.bundle), failures, jitter)).await;
    }
}
