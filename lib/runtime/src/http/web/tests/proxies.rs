use base64::Engine as _;

use super::*;
use crate::http::address::BaseUrl;

const PROXY: (&str, &str) = ("HTTPS_PROXY", "http://proxy.test:3128");

#[tokio::test(start_paused = true)]
async fn a_tunnel_separates_the_credentials_of_proxy_and_server() {
    for (variable, value, credentials) in [
        (
            "HTTPS_PROXY",
            "http://me:a%40b+c=&@proxy.test:3128/",
            "me:a@b+c=&",
        ),
        (
            "https_proxy",
            " me:p@ss#/word@proxy.test:3128\r",
            "me:p@ss#/word",
        ),
        ("HTTPS_PROXY", "HTTP://me@proxy.test:3128", "me:"),
    ] {
        let mut world = World::new(&[(variable, value)]);
        let proxy = world.serve("proxy.test:3128", None, &[OK]).await;
        let server = world.https("a.test", &[OK]).await;
        assert_eq!(world.status("https://a.test/keys").await, 200);
        let (proxy, server) = (proxy.all().concat(), server.all().concat());
        let encoded = base64::engine::general_purpose::STANDARD.encode(credentials);
        assert_contains(&proxy, "connect a.test:443 http/1.1\r\n");
        assert_contains(&proxy, &format!("basic {}\r\n", encoded.to_lowercase()));
        assert_contains(&proxy, "user-agent: mintmark/");
        assert_contains(&server, "user-agent: mintmark/");
        assert_contains(&server, "bearer secret");
        assert!(!proxy.contains("secret") && !server.contains("basic"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_proxy_itself_may_use_tls() {
    let mut world = World::new(&[("HTTPS_PROXY", "https://proxy.test")]);
    let proxy = world.https("proxy.test", &[OK]).await;
    world.https("a.test", &[OK]).await;
    assert_eq!(world.status("https://a.test").await, 200);
    assert_eq!(proxy.all().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn plaintext_requests_are_sent_to_the_http_proxy_in_absolute_form() {
    let mut world = World::new(&[("http_proxy", "me:pw@proxy.test:3128")]);
    let proxy = world.serve("proxy.test:3128", None, &[OK]).await;
    let log: BaseUrl = "http://log.test".parse().unwrap();
    let request = Request::get("/checkpoint").body(Bytes::new()).unwrap();
    world.web.request(&log, request).send().await.unwrap();
    let head = proxy.all().concat();
    assert_contains(&head, "get http://log.test/checkpoint http/1.1\r\n");
    assert_contains(&head, "host: log.test\r\n");
    assert_contains(&head, "proxy-authorization: basic ");
}

#[tokio::test(start_paused = true)]
async fn exempt_hosts_and_direct_requests_bypass_the_proxy() {
    let mut world = World::new(&[PROXY, ("no_proxy", "*.corp.test")]);
    let proxy = world.serve("proxy.test:3128", None, &[OK]).await;
    world.https("vault.corp.test", &[OK]).await;
    world.https("a.test", &[OK]).await;
    assert_eq!(world.status("https://vault.corp.test").await, 200);
    let direct = world.request("https://a.test").direct(true);
    direct.send().await.unwrap();
    assert!(proxy.all().is_empty());
}

#[test]
fn no_proxy_is_selected_for_loopback_or_metadata_services() {
    let environment = [PROXY, ("HTTP_PROXY", PROXY.1)].into_iter().collect();
    let settings = OutboundSettings::from_environment(&environment);
    for (host, is_proxied) in [
        ("a.test", true),
        ("10.0.0.1", true),
        ("LocalHost.", false),
        ("127.0.0.2", false),
        ("::1", false),
        ("::ffff:127.0.0.1", false),
        ("169.254.169.254", false),
        ("fd00:ec2::254", false),
        ("metadata.google.internal", false),
    ] {
        for is_https in [false, true] {
            let proxy = settings.proxy_for(&Address::new(host, 80).unwrap(), is_https);
            assert_eq!(proxy.unwrap().is_some(), is_proxied, "{host}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_private_address_guard_holds_behind_a_private_proxy() {
    let mut world = World::new(&[("HTTPS_PROXY", "10.0.0.9:3128")]);
    world.web.host.network = Arc::new(Resolving(Arc::clone(&world.web.host.network)));
    let proxy = world.serve("10.0.0.9:3128", None, &[OK]).await;
    for host in [
        "10.0.0.1",
        "[fd00::1]",
        "167772161",
        "0xa.1",
        "127.0.0.1",
        "private.test",
        "vault",
        "db.INTERNAL.",
    ] {
        let request = world.request(&format!("https://{host}/")).public_only(true);
        assert_contains(&refusal(request).await, "private network address");
    }
    assert!(proxy.all().is_empty());
    for host in ["public.test", "unknown.test", "slow.test"] {
        world.https(host, &[OK]).await;
        let request = world.request(&format!("https://{host}/")).public_only(true);
        request.send().await.unwrap();
    }
    assert_eq!(proxy.all().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn failures_name_the_proxy_but_not_its_password() {
    let mut world = World::new(&[("HTTPS_PROXY", "http://me:hunter2@proxy.test:3128")]);
    let down = world.request("https://a.test").send().await.unwrap_err();
    let mut texts = vec![describe_with_causes(&down)];
    let responses = &["407 Login", "403 Forbidden", "502 Bad Gateway", OK];
    world.serve("proxy.test:3128", None, responses).await;
    texts.push(refusal(world.request("https://a.test")).await);
    texts.push(refusal(world.request("https://a.test")).await);
    let steps = [
        "cannot connect to the proxy",
        "password in HTTPS_PROXY",
        "add a.test to NO_PROXY",
    ];
    for (text, step) in texts.iter().zip(steps) {
        assert_contains(text, "through the proxy proxy.test:3128 (HTTPS_PROXY)");
        assert_contains(text, step);
        assert!(!text.contains("hunter2"), "{text}");
    }
    world.https("a.test", &[OK]).await;
    assert_eq!(world.status("https://a.test").await, 200, "502 is retried");
}

#[tokio::test(start_paused = true)]
async fn a_proxy_may_reject_a_password_with_401() {
    let mut world = World::new(&[PROXY]);
    world.serve("proxy.test:3128", None, &["401 No"]).await;
    let text = refusal(world.request("https://a.test")).await;
    assert_contains(&text, "password in HTTPS_PROXY");
}

#[tokio::test(start_paused = true)]
async fn an_unusable_proxy_is_reported_and_never_bypassed() {
    for value in [
        "socks5://me:hunter2@p.test",
        "http://me:hunter2@p.test:99999",
        "http://me:hunter2",
    ] {
        let mut world = World::new(&[("HTTPS_PROXY", value)]);
        let server = world.https("a.test", &[OK]).await;
        let text = refusal(world.request("https://a.test")).await;
        let host = &world.web.host;
        let problems = host.outbound.problems(&*host.disk);
        assert_eq!(problems.len(), 1);
        assert_contains(&text, &problems[0].to_string());
        assert!(
            !text.contains("hunter2") && server.all().is_empty(),
            "{text}"
        );
    }
}
