//! A fake agent that listens on a Unix socket for the duration of a test.
//!
//! Every change is pushed to open streams, and the socket is removed when the agent is dropped.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mintmark_identity::svid::jwt::Audience;
use mintmark_proto::spiffe::workload::{
    JwtsvidRequest, JwtsvidResponse, ValidateJwtsvidRequest, ValidateJwtsvidResponse,
};
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;

use super::{Answer, FakeApi, FakeTrustDomain};
use crate::endpoint::Endpoint;
use crate::source::Settings;
use crate::source::jwt::JwtSource;
use crate::source::x509::X509Source;

const SOCKET: &str = "api.sock";
/// TTL of the issued X.509-SVIDs.
const LIFE: Duration = Duration::from_secs(3_600);

/// A fake agent that serves the same identities to every caller.
#[derive(Debug)]
pub struct FakeAgent {
    api: FakeApi,
    domain: FakeTrustDomain,
    paths: Arc<Mutex<Vec<String>>>,
    folder: TempDir,
    task: JoinHandle<()>,
}

impl Drop for FakeAgent {
    fn drop(&mut self) {
        self.task.abort();
        self.api.end_streams();
    }
}

impl FakeAgent {
    pub(super) fn start(domain: FakeTrustDomain, paths: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        #[expect(
            clippy::disallowed_types,
            reason = "applications link this crate without our runtime"
        )]
        let listener = tokio::net::UnixListener::bind(folder.path().join(SOCKET)).unwrap();
        let api = FakeApi::new();
        let serving = api.clone();
        let task = Handle::current()
            .spawn(async move { serving.serve(UnixListenerStream::new(listener)).await });
        let agent = Self {
            api,
            domain,
            paths: Arc::default(),
            folder,
            task,
        };
        agent.serve_tokens();
        agent.give(paths);
        agent
    }

    /// Returns the agent's address, for use as `SPIFFE_ENDPOINT_SOCKET`.
    #[must_use]
    pub fn address(&self) -> String {
        self.endpoint().to_string()
    }

    fn endpoint(&self) -> Endpoint {
        Endpoint::Unix(self.folder.path().join(SOCKET))
    }

    /// Starts a source that is connected to this agent.
    ///
    /// # Panics
    /// If the agent has no identities.
    pub async fn source(&self) -> X509Source {
        let settings = Settings::new(self.endpoint());
        X509Source::start(settings)
            .await
            .expect("the agent has identities")
    }

    /// Starts a JWT source that is connected to this agent.
    ///
    /// # Panics
    /// If the agent has no identities.
    pub async fn jwt_source(&self) -> JwtSource {
        JwtSource::start(Settings::new(self.endpoint()))
            .await
            .expect("the agent has identities")
    }

    /// Replaces the set of identities. Each is a path in the trust domain, such as `/web`, and its hint is the path
    /// without the leading slash.
    pub fn give(&self, paths: &[&str]) {
        *self.paths.lock().unwrap() = paths.iter().map(|path| (*path).to_owned()).collect();
        self.api.say_x509_bundles(&[&self.domain]);
        self.api
            .say_jwt_bundles([(self.domain.id(), self.domain.jwks())]);
        self.renew();
    }

    /// Reissues every SVID with a new key.
    pub fn renew(&self) {
        let paths = self.paths.lock().unwrap().clone();
        if paths.is_empty() {
            return self.withdraw();
        }
        let svids = paths
            .iter()
            .map(|path| self.domain.x509_svid(path, hint(path), LIFE));
        self.api.say_x509(svids.collect(), &[]);
    }

    /// Withdraws all identities, as if no registration entry matched the process any longer. Call [`give`](Self::give)
    /// to issue new ones.
    pub fn withdraw(&self) {
        self.paths.lock().unwrap().clear();
        self.api.x509.send_replace(Answer::Failure(nobody()));
        self.api
            .x509_bundles
            .send_replace(Answer::Failure(nobody()));
        self.api.jwt_bundles.send_replace(Answer::Failure(nobody()));
    }

    /// Returns the underlying API, to inspect requests or script responses.
    #[must_use]
    pub const fn api(&self) -> &FakeApi {
        &self.api
    }

    fn serve_tokens(&self) {
        let (domain, paths) = (self.domain.clone(), Arc::clone(&self.paths));
        self.api
            .jwt
            .send_replace(Answer::Made(Arc::new(move |request| {
                tokens(&domain, &paths.lock().unwrap(), request)
            })));
        let domain = self.domain.clone();
        let judge = move |request: &ValidateJwtsvidRequest| validated(&domain, request);
        self.api
            .validate
            .send_replace(Answer::Made(Arc::new(judge)));
    }
}

fn hint(path: &str) -> &str {
    path.trim_start_matches('/')
}

fn nobody() -> Status {
    Status::permission_denied("no identity issued")
}

fn refused(error: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

fn tokens(
    domain: &FakeTrustDomain,
    paths: &[String],
    request: &JwtsvidRequest,
) -> Result<JwtsvidResponse, Status> {
    let audience = Audience::new(&request.audience).map_err(|error| refused(&error))?;
    let asked = |path: &&String| {
        let id = domain.spiffe_id(path);
        request.spiffe_id.is_empty() || request.spiffe_id == id.as_str()
    };
    let paths = paths.iter().filter(asked);
    let svids: Vec<_> = paths
        .map(|path| domain.jwt_svid(path, hint(path), &audience))
        .collect();
    if svids.is_empty() {
        return Err(nobody());
    }
    Ok(JwtsvidResponse { svids })
}

fn validated(
    domain: &FakeTrustDomain,
    request: &ValidateJwtsvidRequest,
) -> Result<ValidateJwtsvidResponse, Status> {
    let audience = Audience::new([&request.audience]).map_err(|error| refused(&error))?;
    let subject = domain.subject(&request.svid, &audience);
    let spiffe_id = subject.map_err(|error| refused(&error))?.to_string();
    let fields = [("sub", &spiffe_id), ("aud", &request.audience)].map(|(name, text)| {
        let kind = Some(Kind::StringValue(text.clone()));
        (name.to_owned(), Value { kind })
    });
    Ok(ValidateJwtsvidResponse {
        spiffe_id,
        claims: Some(Struct {
            fields: fields.into(),
        }),
    })
}
