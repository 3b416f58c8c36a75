//! The forms in which tools write kubeconfigs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_runtime::http::outbound::OutboundSettings;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::*;

const SERVER: &str = "server: 'https://127.0.0.1:6443'";
const CA: &str = "certificate-authority: ca.crt";

/// An API that responds with the request's path.
async fn path_echo() -> FakeKubernetesApi {
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
    let router = Router::new().fallback(async |uri: http::Uri| axum::Json(uri.to_string()));
    FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", FOLDER, router).await
}

/// Checks a kubeconfig with these keys of the cluster, and then requests `/api`.
async fn request(api: &FakeKubernetesApi, cluster: &str) -> Result<String, String> {
    let user = "token: abc, username: '', as: '', tokenFile: '', client-key-data: '', exec: null";
    let config = format!(
        "current-context: c\npreferences: {{}}\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
         clusters: [{{name: k, cluster: {{{cluster}}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
    );
    api.write("config", &config);
    let access = KubernetesAccess::SelfContainedKubeconfig(Path::new(FOLDER).join("config"));
    let describe = |error: KubernetesError| describe_with_causes(&error);
    access.check(&*api.host.disk).map_err(describe)?;
    assert_eq!(
        access.expiry_problem(&*api.host.disk, api.host.clock.now()),
        None
    );
    let client = KubernetesClient::new(api.host.clone(), access);
    client.get("/api").await.map_err(describe)
}

#[tokio::test(start_paused = true)]
async fn the_path_of_the_server_precedes_each_request() {
    let api = path_echo().await;
    for (path, expected) in [
        ("/", "/api"),
        ("/k8s/c-1", "/k8s/c-1/api"),
        ("/root:a/", "/root:a/api"),
    ] {
        let cluster = format!("server: 'https://127.0.0.1:6443{path}', {CA}");
        assert_eq!(request(&api, &cluster).await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn empty_values_extensions_and_wrapped_data_are_accepted() {
    let api = path_echo().await;
    let mut data = STANDARD.encode(api.host.disk.read(Path::new("/home/me/ca.crt")).unwrap());
    data.insert_str(76, "\\n");
    for keys in [
        format!("certificate-authority-data: \"{data}\""),
        format!("{CA}, certificate-authority-data: '', proxy-url: '', tls-server-name: null"),
        format!("{CA}, extensions: [{{name: cluster_info, extension: {{version: 1}}}}]"),
    ] {
        request(&api, &format!("{SERVER}, {keys}")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_system_roots_are_trusted_only_without_a_ca() {
    let mut api = path_echo().await;
    let error = request(&api, SERVER).await.unwrap_err();
    assert!(error.contains("set SSL_CERT_FILE"), "{error}");
    api.write(
        "other.crt",
        &encode(CERTIFICATE_LABEL, &TestCa::new().root()),
    );
    for (file, is_trusted) in [("/home/me/other.crt", false), ("/home/me/ca.crt", true)] {
        let environment = [("SSL_CERT_FILE", file)].into_iter().collect();
        api.host.outbound = Arc::new(OutboundSettings::from_environment(&environment));
        assert_eq!(request(&api, SERVER).await.is_ok(), is_trusted);
    }
    let other_ca = format!("{SERVER}, certificate-authority: other.crt");
    let error = request(&api, &other_ca).await.unwrap_err();
    assert!(error.contains("invalid peer certificate"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_proxy_gets_the_address_and_the_certificate_must_have_the_server_name() {
    let api = path_echo().await;
    let network = &api.host.network;
    let mut listener = network
        .listen(&"127.0.0.1:3128".parse().unwrap())
        .await
        .unwrap();
    let proxy = async {
        let mut client = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while client.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut server = network.connect(&api.address).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        head
    };
    let cluster = format!(
        "server: 'https://fd00::1:6443', {CA}, tls-server-name: 127.0.0.1, proxy-url: 'http://127.0.0.1:3128'"
    );
    let (head, _) = tokio::join!(proxy, async { request(&api, &cluster).await.unwrap() });
    assert!(head.starts_with("CONNECT [fd00::1]:6443 "), "{head}");
}

#[tokio::test(start_paused = true)]
async fn an_unusable_setting_is_named() {
    let api = path_echo().await;
    for (keys, expected) in [
        (
            "server: 'http://127.0.0.1:6443'".to_owned(),
            "is not https://",
        ),
        (
            "server: 'https://127.0.0.1:644300'".to_owned(),
            "is not https://",
        ),
        (
            format!("{SERVER}, tls-server-name: other.test"),
            "other.test",
        ),
        (
            format!("{SERVER}, tls-server-name: 'a b'"),
            "tls-server-name",
        ),
        (
            format!("{SERVER}, proxy-url: 'socks5://p.test'"),
            "proxy-url is not",
        ),
        (
            format!("{SERVER}, insecure-skip-tls-verify: true"),
            "is not supported",
        ),
    ] {
        let error = request(&api, &format!("{keys}, {CA}")).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
