//! A fake metadata service, and fakes of STS, EC2 and IAM that check signatures.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "a test cannot continue without its fake"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, Method, StatusCode, Uri};
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::host::Host;
use serde_json::json;

use super::signing::Post;
use super::{Arn, Credentials, Region};
use crate::pkcs7::testing::sign_like_aws;
use crate::testing::FakeServer;
use crate::{Endpoint, Environment};

pub const ACCOUNT: &str = "123456789012";
pub const REGION: &str = "us-east-1";

/// An instance as its metadata service describes it. Its document is signed with the PKCS#7 test key 0.
#[derive(Debug, Clone)]
pub struct FakeMetadata {
    pub account: String,
    pub instance_id: String,
    /// The credentials of the instance identity role.
    pub identity: Credentials,
    /// The credentials of the instance profile's role.
    pub role: Option<Credentials>,
}

impl FakeMetadata {
    #[must_use]
    pub fn document(&self) -> String {
        let document = json!({
            "accountId": self.account, "instanceId": self.instance_id, "region": REGION,
            "availabilityZone": "us-east-1a", "imageId": "ami-0abc", "kernelId": null,
            "pendingTime": "2026-01-01T00:00:00Z", "version": "2017-09-30",
        });
        format!("{document:#}")
    }

    /// Returns the PKCS#7 signature as EC2 does: base64 in lines, without PEM headers.
    #[must_use]
    pub fn rsa2048(&self) -> String {
        let text = STANDARD.encode(sign_like_aws(0, self.document().as_bytes()));
        let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Serves IMDSv2 only.
    pub async fn serve(&self, host: &Host) -> FakeServer {
        let mut files = BTreeMap::from([
            ("dynamic/instance-identity/document", self.document()),
            ("dynamic/instance-identity/signature", "c2ln".to_owned()),
            ("dynamic/instance-identity/rsa2048", self.rsa2048()),
            ("meta-data/placement/region", REGION.to_owned()),
            (
                "meta-data/identity-credentials/ec2/security-credentials/ec2-instance",
                credentials_json(&self.identity),
            ),
        ]);
        if let Some(role) = &self.role {
            files.insert("meta-data/iam/security-credentials/", "node".to_owned());
            let path = "meta-data/iam/security-credentials/node";
            files.insert(path, credentials_json(role));
        }
        let ttl = "x-aws-ec2-metadata-token-ttl-seconds";
        let respond = move |method: Method, uri: Uri, headers: HeaderMap| {
            let path = uri.path().trim_start_matches("/latest/");
            let token = headers.get("x-aws-ec2-metadata-token");
            let (status, body) = match files.get(path) {
                _ if method == Method::PUT && path == "api/token" && headers.contains_key(ttl) => {
                    (StatusCode::OK, "session")
                }
                _ if token.is_none_or(|token| token != "session") => (StatusCode::UNAUTHORIZED, ""),
                Some(file) => (StatusCode::OK, file.as_str()),
                None => (StatusCode::NOT_FOUND, ""),
            };
            std::future::ready((status, [(ttl, "60")], body.to_owned()))
        };
        FakeServer::start(host, Router::new().fallback(respond)).await
    }
}

/// Formats credentials as the metadata service and container endpoints do.
#[must_use]
pub fn credentials_json(credentials: &Credentials) -> String {
    let json = json!({
        "Code": "Success", "AccessKeyId": credentials.access_key_id(),
        "SecretAccessKey": credentials.secret_access_key(),
        "Token": credentials.session_token(), "Expiration": "2100-01-01T00:00:00Z",
    });
    json.to_string()
}

/// The contents of a [`FakeAws`], which a test may change at any time.
#[derive(Debug, Default)]
pub struct AwsState {
    /// The account and state of each instance. All have the same tags, group and profile.
    pub instances: BTreeMap<String, (String, &'static str)>,
    /// Whether root volumes were attached a day after launch.
    pub has_moved_volumes: bool,
    /// Whether filtered lists are empty, as before a change has propagated.
    pub lists_nothing: bool,
    /// An action that fails, with the status and error code.
    pub failure: Option<(&'static str, u16, &'static str)>,
    /// The actions called so far.
    pub calls: Vec<String>,
    principals: Vec<(Credentials, String)>,
}

/// STS, EC2 and IAM at one endpoint. Every role can be assumed, and every authenticated caller is authorized.
#[derive(Debug)]
pub struct FakeAws {
    server: FakeServer,
    state: Arc<Mutex<AwsState>>,
}

impl FakeAws {
    pub async fn start(host: &Host) -> Self {
        let state = Arc::new(Mutex::new(AwsState::default()));
        let (shared, clock) = (Arc::clone(&state), Arc::clone(&host.clock));
        let respond = move |headers: HeaderMap, body: String| {
            let result = shared.lock().unwrap().respond(&headers, &body, clock.now());
            std::future::ready(match result {
                Ok(body) => (StatusCode::OK, body),
                Err((status, code, message)) => (
                    StatusCode::from_u16(status).unwrap(),
                    format!(
                        "<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors></Response>"
                    ),
                ),
            })
        };
        let server = FakeServer::start(host, Router::new().fallback(respond)).await;
        Self { server, state }
    }

    pub fn state(&self) -> MutexGuard<'_, AwsState> {
        self.state.lock().unwrap()
    }

    #[must_use]
    pub fn calls_of(&self, action: &str) -> usize {
        self.state()
            .calls
            .iter()
            .filter(|one| *one == action)
            .count()
    }

    /// Issues the credentials of a role session.
    #[must_use]
    pub fn session(&self, account: &str, role: &str, session: &str) -> Credentials {
        self.state().session(account, role, session)
    }

    /// Adds a running instance without a role.
    #[must_use]
    pub fn launch(&self, account: &str, instance_id: &str) -> FakeMetadata {
        let instance = (account.to_owned(), "running");
        self.state()
            .instances
            .insert(instance_id.to_owned(), instance);
        FakeMetadata {
            account: account.to_owned(),
            instance_id: instance_id.to_owned(),
            identity: self.session(account, "aws:ec2-instance", instance_id),
            role: None,
        }
    }

    /// Returns `variables`, plus those that point at this fake and turn the metadata service off.
    #[must_use]
    pub fn environment(&self, variables: &[(&str, &str)]) -> Environment {
        let base = [
            ("AWS_ENDPOINT_URL", self.server.url.as_str()),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        base.iter().chain(variables).copied().collect()
    }

    /// Returns the environment of a server that runs in [`ACCOUNT`].
    #[must_use]
    pub fn server_environment(&self) -> Environment {
        let credentials = self.session(ACCOUNT, "server", "ca1");
        self.environment(&[
            ("AWS_ACCESS_KEY_ID", credentials.access_key_id()),
            ("AWS_SECRET_ACCESS_KEY", credentials.secret_access_key()),
            ("AWS_SESSION_TOKEN", credentials.session_token().unwrap()),
            ("AWS_REGION", REGION),
        ])
    }
}

type Response = Result<String, (u16, &'static str, String)>;

impl AwsState {
    fn session(&mut self, account: &str, role: &str, session: &str) -> Credentials {
        let n = self.principals.len();
        let (id, token) = (format!("ASIA{n:016}"), format!("session-token-{n}"));
        let credentials = Credentials::new(id, format!("secret-{n}"), Some(token), None, "fake");
        let arn = format!("arn:aws:sts::{account}:assumed-role/{role}/{session}");
        self.principals.push((credentials.clone(), arn));
        credentials
    }

    fn respond(&mut self, headers: &HeaderMap, body: &str, now: Timestamp) -> Response {
        let form: BTreeMap<_, _> = form_urlencoded::parse(body.as_bytes())
            .into_owned()
            .collect();
        let action = form["Action"].as_str();
        self.calls.push(action.to_owned());
        if let Some((_, status, code)) = self.failure.filter(|(failing, ..)| *failing == action) {
            return Err((status, code, "injected".to_owned()));
        }
        let caller = match form.get("WebIdentityToken").map(String::as_str) {
            Some("good-token") => String::new(),
            Some(_) => return Err((400, "InvalidIdentityToken", String::new())),
            None => self.authenticate(headers, body, now).ok_or_else(|| {
                let message = format!("No match. The Canonical String was {headers:?}");
                (403, "SignatureDoesNotMatch", message)
            })?,
        };
        let result = match action {
            "DescribeInstances" => {
                return self.describe(Arn::parse(&caller).unwrap().account, &form);
            }
            "GetCallerIdentity" => format!("<Arn>{caller}</Arn>"),
            "GetInstanceProfile" => format!(
                "<InstanceProfile><Arn>profile</Arn><Roles><member><Arn>arn:aws:iam::{ACCOUNT}:role/{}</Arn></member></Roles></InstanceProfile>",
                form["InstanceProfileName"]
            ),
            _ => {
                let role = Arn::parse(&form["RoleArn"]).unwrap();
                let issued = self.session(role.account, role.name(), &form["RoleSessionName"]);
                format!(
                    "<Credentials><AccessKeyId>{}</AccessKeyId><SecretAccessKey>{}</SecretAccessKey>\
                     <SessionToken>{}</SessionToken><Expiration>{}</Expiration></Credentials>",
                    issued.access_key_id(),
                    issued.secret_access_key(),
                    issued.session_token().unwrap(),
                    now.saturating_add(Duration::from_secs(3600))
                )
            }
        };
        Ok(format!(
            "<{action}Response xmlns=\"urn:aws\"><{action}Result>{result}</{action}Result></{action}Response>"
        ))
    }

    /// Signs the request again, so it only accepts signatures of the current second or the one before.
    fn authenticate(&self, headers: &HeaderMap, body: &str, now: Timestamp) -> Option<String> {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let authorization = header("authorization")?;
        let scope: Vec<&str> = authorization.split(['=', '/']).collect();
        let mut principals = self.principals.iter();
        let (credentials, arn) = principals.find(|(one, _)| one.access_key_id() == scope[1])?;
        let signed = ["content-type", "x-mintmark-challenge"].into_iter();
        let signed: Vec<_> = signed
            .filter_map(|name| Some((name, header(name)?)))
            .collect();
        let post = Post {
            endpoint: &Endpoint::api(&format!("http://{}", header("host")?)).ok()?,
            service: scope[4],
            region: &Region::parse(scope[3])?,
            headers: &signed,
            body: body.as_bytes(),
        };
        let is_signed_at = |time| {
            let request = post.sign(credentials, time).unwrap();
            request.headers_ref().unwrap()["authorization"] == authorization
        };
        let is_signed =
            is_signed_at(now) || is_signed_at(now.saturating_sub(Duration::from_secs(1)));
        (is_signed && header("x-amz-security-token") == credentials.session_token())
            .then(|| arn.clone())
    }

    /// Returns one instance per page.
    fn describe(&self, account: &str, form: &BTreeMap<String, String>) -> Response {
        let values = |prefix: &'static str| {
            let named = form
                .iter()
                .filter(move |(name, _)| name.starts_with(prefix));
            named.map(|(_, id)| id.as_str())
        };
        let exists = |id: &&str| {
            self.instances
                .get(*id)
                .is_some_and(|(owner, _)| owner == account)
        };
        let missing: Vec<_> = values("InstanceId.").filter(|id| !exists(id)).collect();
        if !missing.is_empty() {
            let message = format!("The instance IDs '{}' do not exist", missing.join(", "));
            return Err((400, "InvalidInstanceID.NotFound", message));
        }
        let page: usize = form
            .get("NextToken")
            .map_or(0, |token| token.parse().unwrap());
        let found = values("Filter.1.Value.").filter(|id| exists(id) && !self.lists_nothing);
        let mut found = found.skip(page);
        let mut xml = String::from("<DescribeInstancesResponse xmlns=\"urn:aws\"><reservationSet>");
        if let Some(id) = found.next() {
            let (state, day) = (self.instances[id].1, 1 + u8::from(self.has_moved_volumes));
            write!(
                xml,
                "<item><ownerId>{account}</ownerId><groupSet/><instancesSet><item><instanceId>{id}</instanceId>\
                 <instanceState><name>{state}</name></instanceState>\
                 <tagSet><item><key>team</key><value>R&amp;D</value></item><item><key>spot</key><value/></item></tagSet>\
                 <groupSet><item><groupId>sg-01</groupId><groupName>web</groupName></item></groupSet>\
                 <iamInstanceProfile><arn>arn:aws:iam::{account}:instance-profile/apps/web</arn></iamInstanceProfile>\
                 <rootDeviceType>ebs</rootDeviceType><rootDeviceName>/dev/xvda</rootDeviceName>\
                 <blockDeviceMapping><item><deviceName>/dev/xvda</deviceName>\
                 <ebs><attachTime>2026-01-0{day}T00:00:02.000Z</attachTime></ebs></item></blockDeviceMapping>\
                 <networkInterfaceSet><item><attachment><deviceIndex>0</deviceIndex>\
                 <attachTime>2026-01-01T00:00:00.000Z</attachTime></attachment></item></networkInterfaceSet>\
                 </item></instancesSet></item>"
            )
            .unwrap();
        }
        let next = found
            .next()
            .map(|_| format!("<nextToken>{}</nextToken>", page + 1));
        let next = next.unwrap_or_default();
        Ok(format!(
            "{xml}</reservationSet>{next}</DescribeInstancesResponse>"
        ))
    }
}
