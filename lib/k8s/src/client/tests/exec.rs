//! Credential plugins, played by shell scripts.

use futures_util::future::join_all;

use super::*;
use crate::client::exec::RERUN_INTERVAL;

const V1: &str = "client.authentication.k8s.io/v1";
/// Prints a token that counts the plugin's runs, and that expires at `$EXPIRY`.
const COUNTING: &str = r#"echo >>"$RUNS"; printf '{"apiVersion": "%s", "status": {"token": "run-%d", "expirationTimestamp": %s}}' "$VERSION" $(wc -l <"$RUNS") "$EXPIRY""#;

struct Bed {
    api: FakeKubernetesApi,
    directory: tempfile::TempDir,
}

impl Bed {
    async fn new() -> Self {
        Self {
            api: api().await,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    fn access(&self, exec: &Value) -> KubernetesAccess {
        KubernetesAccess::new(Some(self.api.config(&format!("exec: {exec}"))), true)
    }

    fn client(&self, version: &str, script: &str, expiry: Option<Timestamp>) -> KubernetesClient {
        let expiry = json!(expiry.map(|at| at.to_string())).to_string();
        let exec = json!({
            "apiVersion": version,
            "command": "/bin/sh",
            "args": ["-c", script],
            "provideClusterInfo": true,
            "env": [
                {"name": "RUNS", "value": self.directory.path().join("runs")},
                {"name": "VERSION", "value": version},
                {"name": "EXPIRY", "value": expiry},
            ],
        });
        KubernetesClient::new(self.api.host.clone(), self.access(&exec))
    }
}

async fn token(client: &KubernetesClient) -> String {
    match client.get::<Value>("/get").await {
        Ok(sent) => sent["token"].as_str().unwrap().to_owned(),
        Err(error) => describe_with_causes(&error),
    }
}

/// Time cannot stay paused while a real process runs, or its timeout would fire at once.
async fn skip(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

#[tokio::test]
async fn requests_share_one_run_until_the_credential_is_rejected() {
    for version in [V1, "client.authentication.k8s.io/v1beta1"] {
        let bed = Bed::new().await;
        let client = bed.client(version, COUNTING, None);
        // A request that is cancelled during the run does not cause another.
        let _ = tokio::time::timeout(Duration::ZERO, token(&client)).await;
        let clones = vec![client.clone(); 5];
        assert_eq!(
            join_all(clones.iter().map(token)).await,
            ["Bearer run-1"; 5]
        );
        skip(Duration::from_hours(1)).await;
        assert_eq!(token(&client).await, "Bearer run-1");

        client.get::<Value>("/unauthorized").await.unwrap_err();
        assert_eq!(token(&client).await, "Bearer run-2");
        let mut watch = client.watch("/unauthorized", "");
        watch.next::<Value>().await.unwrap_err();
        skip(RERUN_INTERVAL).await;
        assert_eq!(token(&client).await, "Bearer run-3");
    }
}

#[tokio::test]
async fn a_credential_is_replaced_shortly_before_it_expires() {
    for (remaining, expected) in [(3600, "Bearer run-1"), (5, "Bearer run-2")] {
        let bed = Bed::new().await;
        let now = bed.api.host.clock.now();
        let expiry = now.saturating_add(Duration::from_secs(remaining));
        let client = bed.client(V1, COUNTING, Some(expiry));
        assert_eq!(token(&client).await, "Bearer run-1");
        skip(RERUN_INTERVAL).await;
        assert_eq!(token(&client).await, expected);
    }
}

#[tokio::test]
async fn a_failing_plugin_is_not_run_for_each_request() {
    let bed = Bed::new().await;
    let script = r#"echo >>"$RUNS"; echo "no login" $(wc -l <"$RUNS") >&2; exit 3"#;
    let client = bed.client(V1, script, None);
    for run in 1..=2 {
        for _ in 0..3 {
            let error = token(&client).await;
            let expected = format!("/bin/sh failed with exit status: 3: no login {run}");
            assert!(error.ends_with(&expected), "{error}");
        }
        skip(RERUN_INTERVAL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_plugin_that_hangs_times_out() {
    let bed = Bed::new().await;
    let error = token(&bed.client(V1, "exec sleep 600", None)).await;
    assert!(error.ends_with("did not exit within 30 s"), "{error}");
}

#[tokio::test]
async fn a_plugin_learns_the_cluster_and_that_it_has_no_terminal() {
    let bed = Bed::new().await;
    let script = r#"printf '{"apiVersion": "%s", "status": {"token": "%s"}}' "$VERSION" $(printf %s "$KUBERNETES_EXEC_INFO" | base64 | tr -d '\n')"#;
    let sent = token(&bed.client(V1, script, None)).await;
    let engine = base64::engine::general_purpose::STANDARD;
    let input = base64::Engine::decode(&engine, sent.strip_prefix("Bearer ").unwrap());
    let input: Value = serde_json::from_slice(&input.unwrap()).unwrap();
    assert_eq!(input["apiVersion"], V1);
    assert_eq!(input["spec"]["interactive"], false);
    let server = format!("https://{}", bed.api.address);
    assert_eq!(input["spec"]["cluster"]["server"], server);
}

#[tokio::test]
async fn invalid_output_is_reported_without_quoting_the_token() {
    let bed = Bed::new().await;
    let output = |status: Value| json!({"apiVersion": V1, "status": status});
    for (output, expected) in [
        (json!("hunter2"), "did not print an ExecCredential"),
        (output(json!({})), "neither a token nor"),
        (
            output(json!({"token": "hunter2", "expirationTimestamp": "soon"})),
            "expirationTimestamp",
        ),
        (
            output(json!({"clientCertificateData": "x", "clientKeyData": "hunter2"})),
            "invalid client certificate or key",
        ),
        (
            json!({"apiVersion": "v2", "status": {"token": "hunter2"}}),
            "set exec.apiVersion",
        ),
    ] {
        let error = token(&bed.client(V1, &format!("echo '{output}'"), None)).await;
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_finds_a_plugin_that_cannot_run() {
    let bed = Bed::new().await;
    bed.api.write("plugin", "");
    let check = |exec: Value| {
        let checked = bed.access(&exec).check(&*bed.api.host.disk);
        checked.map_err(|error| describe_with_causes(&error))
    };
    // kubectl writes `null` for empty lists.
    check(json!({"apiVersion": V1, "command": "./plugin", "args": null, "env": null})).unwrap();
    let path = json!([{"name": "PATH", "value": FOLDER}]);
    check(json!({"apiVersion": V1, "command": "plugin", "env": path})).unwrap();
    for (exec, expected) in [
        (
            json!({"apiVersion": V1, "command": "plugin"}),
            "is not installed",
        ),
        (
            json!({"apiVersion": "v1alpha1", "command": "./plugin"}),
            "is not supported",
        ),
        (
            json!({"apiVersion": V1, "command": "./plugin", "interactiveMode": "Always"}),
            "no terminal",
        ),
    ] {
        let error = check(exec).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
