use super::*;

#[tokio::test(start_paused = true)]
async fn only_temporary_failures_are_retried() {
    let cases: [(&'static [&'static str], u16, usize); 4] = [
        (&["503 Busy", "429 Slow", OK], 200, 3),
        (&["500 Broken"], 500, 3),
        (&["404 Missing", OK], 404, 1),
        (
            &["503 Busy\r\nRetry-After: 18446744073709551615", OK],
            503,
            1,
        ),
    ];
    for (responses, status, requests) in cases {
        let mut world = World::new(&[]);
        let server = world.https("a.test", responses).await;
        assert_eq!(world.status("https://a.test").await, status);
        assert_eq!(server.all().len(), requests, "{responses:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_as_long_as_the_server_asks() {
    let mut world = World::new(&[]);
    let responses = &["429 Slow\r\nRetry-After: 7", OK];
    world.https("a.test", responses).await;
    let started = Instant::now();
    assert_eq!(world.status("https://a.test").await, 200);
    assert_eq!(started.elapsed().as_secs(), 7);

    let date = HeaderValue::from_static("Thu, 01 Jan 1970 00:01:00 GMT");
    let headers = [(header::RETRY_AFTER, date)].into_iter().collect();
    let delay = retry_after(&headers, Timestamp::from_unix_secs(15));
    assert_eq!(delay, Some(Duration::from_secs(45)));
}

#[tokio::test(start_paused = true)]
async fn a_post_is_sent_once() {
    let mut world = World::new(&[]);
    let server = world.https("a.test", &["503 Busy", OK]).await;
    let address = "https://a.test".parse().unwrap();
    let response = world.web.post_form(&address, &[]).await.unwrap();
    assert_eq!((response.status().as_u16(), server.all().len()), (503, 1));
}

#[tokio::test(start_paused = true)]
async fn only_a_standby_redirect_carries_credentials() {
    let mut world = World::new(&[]);
    let responses = &["307 Moved\r\nLocation: https://b.test/new?x=1"];
    world.https("a.test", responses).await;
    let target = world.https("b.test", &[OK]).await;
    assert_eq!(world.status("https://a.test/old").await, 307);
    for redirects in [Redirects::Standby, Redirects::Download] {
        let request = world.request("https://a.test/old").redirects(redirects);
        assert_eq!(request.send().await.unwrap().status(), 200);
        let head = target.all().pop().unwrap();
        assert_contains(&head, "get /new?x=1 ");
        assert_eq!(head.contains("secret"), redirects == Redirects::Standby);
    }
}

#[tokio::test(start_paused = true)]
async fn unsafe_and_endless_redirects_are_refused() {
    let cases: [(&'static [&'static str], _, _); 4] = [
        (
            &["307 Moved\r\nLocation: http://127.0.0.1/"],
            Redirects::Standby,
            "not an https:// URL",
        ),
        (
            &["302 Moved\r\nLocation: http://b.test/"],
            Redirects::Download,
            "not an https:// URL",
        ),
        (
            &["302 Moved\r\nLocation: https://10.0.0.1/"],
            Redirects::Download,
            "private network",
        ),
        (
            &["301 Moved\r\nLocation: ../again"],
            Redirects::Download,
            "too many times",
        ),
    ];
    for (responses, redirects, expected) in cases {
        let mut world = World::new(&[]);
        world.https("a.test", responses).await;
        let request = world.request("https://a.test").redirects(redirects);
        assert_contains(&refusal(request).await, expected);
    }
}
