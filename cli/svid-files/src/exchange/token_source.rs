//! Obtains a job's platform token.
//!
//! Tokens are read only from sources that the platform configured for the job, and never appear in error messages.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::StatusCode;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::{Retries, WebClient};
use serde::Deserialize;

/// Environment variables that contain the GitHub Actions token endpoint and its credential.
const GITHUB_URL_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const GITHUB_TOKEN_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
/// Environment variable that holds the token in the guide's GitLab example.
const ID_TOKEN_VARIABLE: &str = "MINTMARK_ID_TOKEN";
/// Token mount path in the guide's Kubernetes example.
const MOUNTED_TOKEN_PATH: &str = "/var/run/secrets/mintmark/token";
/// Timeout for requests to GitHub.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Retry so that a brief outage of the token service does not fail the job.
const RETRIES: Retries = Retries {
    attempts: 8,
    within: Duration::from_secs(60),
};
const ANSWER_MAX: usize = 64 * 1024;

/// Looks up an environment variable.
type ReadVariable<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A source of platform tokens.
#[derive(Clone, PartialEq, Eq)]
pub enum TokenSource {
    /// A fixed token.
    Text(String),
    /// A file that the platform keeps up to date.
    File(PathBuf),
    /// GitHub Actions, which issues a token per request.
    GitHub { url: String, request_token: String },
}

impl TokenSource {
    /// Returns the first available source.
    pub fn find(file: Option<&Path>, audience: &str, context: &Context) -> Result<Self, Failure> {
        if let Some(path) = file {
            return if path.as_os_str() == "-" {
                Ok(Self::Text(context.read_text(path)?.trim().to_owned()))
            } else {
                Ok(Self::File(path.to_owned()))
            };
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "CI systems give jobs their tokens in the environment"
        )]
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self::of_platform(&variable, &*context.host.disk, audience)
    }

    fn of_platform(
        variable: ReadVariable<'_>,
        disk: &dyn Disk,
        audience: &str,
    ) -> Result<Self, Failure> {
        if let Some(token) = variable(ID_TOKEN_VARIABLE) {
            return Ok(Self::Text(token.trim().to_owned()));
        }
        if let (Some(url), Some(request_token)) = (
            variable(GITHUB_URL_VARIABLE),
            variable(GITHUB_TOKEN_VARIABLE),
        ) {
            let joint = if url.contains('?') { '&' } else { '?' };
            let query = form_urlencoded::Serializer::new(String::new())
                .append_pair("audience", audience)
                .finish();
            let url = format!("{url}{joint}{query}");
            return Ok(Self::GitHub { url, request_token });
        }
        if disk.exists(Path::new(MOUNTED_TOKEN_PATH)).unwrap_or(false) {
            return Ok(Self::File(MOUNTED_TOKEN_PATH.into()));
        }
        let is_set = |name| variable(name).is_some();
        let next = if is_set("GITHUB_ACTIONS") {
            "add to the job in the workflow: permissions: { id-token: write, contents: read }"
                .to_owned()
        } else if is_set("GITLAB_CI") {
            format!(
                "add to the job in .gitlab-ci.yml: id_tokens: {{ {ID_TOKEN_VARIABLE}: {{ aud: \"{audience}\" }} }}"
            )
        } else if is_set("KUBERNETES_SERVICE_HOST") {
            format!(
                "mount a service account token with the audience {audience} at {MOUNTED_TOKEN_PATH}"
            )
        } else {
            "pass a token file with --token-file".to_owned()
        };
        let what = "this job has no token to exchange";
        Err(Failure::new(code::NO_JOB_TOKEN, what).with_next_step(next))
    }

    /// Returns true if the source can supply another token after this one is used.
    pub fn is_refreshable(&self) -> bool {
        !matches!(self, Self::Text(_))
    }

    /// Returns a token, fetching a fresh one if the source supports it.
    pub async fn token(&self, context: &Context) -> Result<String, Failure> {
        match self {
            Self::Text(token) => Ok(token.clone()),
            Self::File(path) => Ok(context.read_text(path)?.trim().to_owned()),
            Self::GitHub { url, request_token } => {
                request_github_token(url, request_token, &context.host).await
            }
        }
    }
}

async fn request_github_token(
    url: &str,
    request_token: &str,
    host: &Host,
) -> Result<String, Failure> {
    #[derive(Deserialize)]
    struct Answer {
        value: String,
    }
    let failed = |why: String| {
        let what = "cannot get an ID token from GitHub Actions";
        Failure::new(code::JOB_TOKEN_UNAVAILABLE, what).with_reason(why)
    };
    let address = url
        .parse::<WebAddress>()
        .map_err(|error| failed(format!("the address in {GITHUB_URL_VARIABLE} {error}")))?;
    let web = WebClient {
        host: host.clone(),
        timeout: TIMEOUT,
        response_bytes_max: ANSWER_MAX,
    };
    let request = web.bearer_request(&address, request_token);
    let request = request.map_err(|error| failed(describe_with_causes(&error)))?;
    let answer = request.retries(RETRIES).send().await;
    let answer = answer.map_err(|error| failed(describe_with_causes(&error)))?;
    if answer.status() != StatusCode::OK {
        return Err(failed(format!("it returned {}", answer.status())));
    }
    let answer = serde_json::from_slice::<Answer>(answer.body());
    // The serde error could contain part of the token.
    let answer = answer.map_err(|_| failed("its response contains no token".to_owned()))?;
    Ok(answer.value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::testing::MemoryHost;

    use super::*;

    fn found(variables: &[(&str, &str)], host: &Host) -> Result<TokenSource, String> {
        let variables: BTreeMap<&str, &str> = variables.iter().copied().collect();
        let variable = |name: &str| variables.get(name).map(|value| (*value).to_owned());
        TokenSource::of_platform(&variable, &*host.disk, "mintmark:a.org")
            .map_err(|e| e.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_platform_that_gives_no_token_is_named() {
        let host = MemoryHost::new(Timestamp::from_unix_secs(0), 1).host();
        let refused = request_github_token("http://127.0.0.1:9/t", "w", &host).await;
        let refused = refused.err().unwrap();
        assert_eq!(refused.code(), code::JOB_TOKEN_UNAVAILABLE);
    }

    #[test]
    fn a_job_finds_the_token_of_its_platform_or_hears_how_to_get_one() {
        let host = MemoryHost::new(Timestamp::from_unix_secs(0), 1).host();
        let github = [
            (GITHUB_URL_VARIABLE, "https://ci.example.org/t?v=2"),
            (GITHUB_TOKEN_VARIABLE, "w"),
        ];
        let Ok(TokenSource::GitHub { url, .. }) = found(&github, &host) else {
            unreachable!("both variables are there");
        };
        assert_eq!(
            url,
            "https://ci.example.org/t?v=2&audience=mintmark%3Aa.org"
        );
        let given = found(&[(ID_TOKEN_VARIABLE, " a.b.c\n")], &host);
        assert!(given == Ok(TokenSource::Text("a.b.c".to_owned())));
        for (platform, says) in [
            ("GITHUB_ACTIONS", "id-token: write"),
            (
                "GITLAB_CI",
                "id_tokens: { MINTMARK_ID_TOKEN: { aud: \"mintmark:a.org\" } }",
            ),
            ("KUBERNETES_SERVICE_HOST", MOUNTED_TOKEN_PATH),
            ("HOME", "--token-file"),
        ] {
            let refused = found(&[(platform, "true")], &host).err().unwrap();
            assert!(refused.contains(says), "{platform}: {refused}");
        }
        let folder = Path::new(MOUNTED_TOKEN_PATH).parent().unwrap();
        host.disk.create_dir_all(folder, 0o700).unwrap();
        host.disk
            .write_atomic(Path::new(MOUNTED_TOKEN_PATH), b"t", 0o600)
            .unwrap();
        assert!(found(&[], &host) == Ok(TokenSource::File(MOUNTED_TOKEN_PATH.into())));
    }
}
