//! SPIFFE Broker API, section by section, over the real socket.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use mintmark_identity::{
    bundle::{Bundle, BundleSet},
    entry::RegistrationEntry,
    svid::{
        jwt::{Audience, verify_jwt_svid},
        x509::{Usage, verify_x509_svid},
    },
};
use mintmark_proto::spiffe::{
    broker::{
        FetchJwtsvidRequest, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
        WorkloadReference,
    },
    workload::{JwtBundlesResponse, Jwtsvid, X509BundlesResponse, X509svidResponse},
};
use mintmark_runtime::testing::CapturedLog;
use node_agent::grpc_status::mintmark_error_code;
use tonic::{Code, Status, Streaming};

use crate::{
    broker::{self, BrokerClient, client, parsed, process, reason, workload, x509},
    harness::{Bed, entry, ids, next, serial, silent, wait_state, within},
    workload_api::foreign,
};

const OWN: &str = "spiffe://example.org";
const FOREIGN: &str = "spiffe://partner.test";

pub async fn x509_bundles(
    client: &mut BrokerClient,
    reference: Option<WorkloadReference>,
) -> Result<Streaming<X509BundlesResponse>, Status> {
    let request = SubscribeToX509BundlesRequest { reference };
    let answer = within(client.subscribe_to_x509_bundles(request)).await?;
    Ok(answer.into_inner())
}

pub async fn jwt_bundles(
    client: &mut BrokerClient,
    reference: Option<WorkloadReference>,
) -> Result<Streaming<JwtBundlesResponse>, Status> {
    let request = SubscribeToJwtBundlesRequest { reference };
    let answer = within(client.subscribe_to_jwt_bundles(request)).await?;
    Ok(answer.into_inner())
}

async fn jwt(
    client: &mut BrokerClient,
    reference: Option<WorkloadReference>,
    audience: &[&str],
    spiffe_id: &str,
) -> Result<Vec<Jwtsvid>, Status> {
    let request = FetchJwtsvidRequest {
        reference,
        audience: audience.iter().map(|text| (*text).to_owned()).collect(),
        spiffe_id: spiffe_id.to_owned(),
    };
    Ok(within(client.fetch_jwtsvid(request))
        .await?
        .into_inner()
        .svids)
}

/// How each method answers about this workload.
async fn refusals(client: &mut BrokerClient, reference: Option<WorkloadReference>) -> [Status; 4] {
    [
        x509(client, reference.clone()).await.unwrap_err(),
        x509_bundles(client, reference.clone()).await.unwrap_err(),
        jwt_bundles(client, reference.clone()).await.unwrap_err(),
        jwt(client, reference, &["there"], "").await.unwrap_err(),
    ]
}

/// Another entry for the same processes as this one.
fn second(first: &RegistrationEntry, id: &str, hint: &str) -> RegistrationEntry {
    RegistrationEntry {
        hint: hint.to_owned(),
        selectors: first.selectors.clone(),
        ..entry(id, &format!("/apps/{id}"))
    }
}

fn entry_of(bed: &Bed, id: &str) -> RegistrationEntry {
    bed.world.with(|inner| inner.entries[id].clone())
}

#[tokio::test(start_paused = true)]
async fn bra_01_10_13_all_four_methods_answer_with_what_the_workload_itself_would_get() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let (mut client, one) = (client(&bed).await, process(workload.id()));
    let mut svids = x509(&mut client, one.clone()).await.unwrap();
    assert_eq!(ids(&next(&mut svids).await.unwrap()), ["/apps/one"]);
    let mut bundles = x509_bundles(&mut client, one.clone()).await.unwrap();
    assert!(next(&mut bundles).await.unwrap().bundles.contains_key(OWN));
    let mut keys = jwt_bundles(&mut client, one.clone()).await.unwrap();
    assert!(next(&mut keys).await.unwrap().bundles.contains_key(OWN));
    let tokens = jwt(&mut client, one, &["there"], "").await.unwrap();
    assert_eq!(tokens[0].spiffe_id, "spiffe://example.org/apps/one");
}

#[tokio::test(start_paused = true)]
async fn bra_07_11_16_42_43_56_62_72_78_each_failure_has_its_code_and_reason() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let mut client = client(&bed).await;
    // This process has identities, but none below `/apps`.
    let cases = [
        (None, Code::InvalidArgument, "WORKLOAD_REFERENCE_INVALID"),
        (
            process(0),
            Code::InvalidArgument,
            "WORKLOAD_REFERENCE_INVALID",
        ),
        (
            process(i32::MAX.cast_unsigned()),
            Code::NotFound,
            "WORKLOAD_NOT_FOUND",
        ),
        (
            process(std::process::id()),
            Code::PermissionDenied,
            "WORKLOAD_NOT_ENTITLED",
        ),
    ];
    for (reference, code, expected) in cases {
        for status in refusals(&mut client, reference).await {
            assert_eq!(status.code(), code, "{status}");
            assert_eq!(reason(&status).as_deref(), Some(expected), "{status}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn bra_26_n2_a_broker_gets_no_identity_outside_its_paths_and_none_with_rights() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let one = entry_of(&bed, "one");
    let mut outside = second(&one, "outside", "");
    outside.spiffe_id = format!("{OWN}/appsecret").parse().unwrap();
    let mut admin = second(&one, "admin", "");
    admin.admin = true;
    let mut downstream = second(&one, "downstream", "");
    downstream.downstream = true;
    let mut named = second(&one, "named", "");
    named.subject = "O=Example".parse().unwrap();
    for entry in [outside, admin, downstream, named] {
        bed.world.put_entry(entry);
    }
    wait_state(&agent, |state| state.entries.len() == 6).await;
    let (mut client, reference) = (client(&bed).await, process(workload.id()));
    let mut svids = x509(&mut client, reference.clone()).await.unwrap();
    assert_eq!(ids(&next(&mut svids).await.unwrap()), ["/apps/one"]);
    let id = format!("{OWN}/apps/admin");
    let refused = jwt(&mut client, reference.clone(), &["there"], &id)
        .await
        .unwrap_err();
    assert_eq!(reason(&refused).unwrap(), "WORKLOAD_NOT_ENTITLED");
    // A person lets the workload act, not its broker.
    let person = format!("{OWN}/mintmark/operator/{}", "ab".repeat(16));
    bed.world
        .with(|inner| inner.delegating.insert(person.clone()));
    let refused = jwt(&mut client, reference, &["there"], &person).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn the_log_names_the_tokens_that_a_broker_got_and_the_requests_that_were_refused() {
    const ALLOWED: &str = "broker request allowed";
    let bed = broker::bed().await;
    let (log, _guard) = CapturedLog::start();
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    bed.world
        .put_entry(second(&entry_of(&bed, "one"), "two", "two"));
    wait_state(&agent, |state| state.entries.len() == 3).await;
    let (mut client, one) = (client(&bed).await, process(workload.id()));
    let (two, other) = (format!("{OWN}/apps/two"), format!("{OWN}/apps/other"));

    jwt(&mut client, one.clone(), &["there"], &two)
        .await
        .unwrap();
    assert_eq!(log.count(&[ALLOWED, "FetchJWTSVID", &two]), 1);
    assert_eq!(log.count(&[ALLOWED, "/apps/one"]), 0);

    jwt(&mut client, one.clone(), &["there"], &other)
        .await
        .unwrap_err();
    jwt(&mut client, one, &[], "").await.unwrap_err();
    x509(&mut client, None).await.unwrap_err();
    assert_eq!(log.count(&["broker request denied"]), 3);
    assert_eq!(log.count(&[ALLOWED]), 1);
}

#[tokio::test(start_paused = true)]
async fn a_broker_names_workloads_only_in_the_ways_that_it_may() {
    let mut bed = broker::bed().await;
    let options = bed.config.broker.as_mut().unwrap();
    options.brokers[0].references = [node_agent::broker_api::reference::ReferenceKind::Pod].into();
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let mut client = client(&bed).await;
    for status in refusals(&mut client, process(workload.id())).await {
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2016");
        assert!(status.message().contains("`references`"), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn bra_31_32_33_34_each_stream_begins_at_once_and_tells_all_on_every_change() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let (mut client, reference) = (client(&bed).await, process(workload.id()));
    let mut stream = x509(&mut client, reference.clone()).await.unwrap();
    assert_eq!(ids(&next(&mut stream).await.unwrap()), ["/apps/one"]);
    assert!(silent(&mut stream).await, "nothing has changed");
    bed.world
        .put_entry(second(&entry_of(&bed, "one"), "two", ""));
    let both = next(&mut stream).await.unwrap();
    assert_eq!(ids(&both), ["/apps/one", "/apps/two"]);
    wait_state(&agent, |state| state.svids.len() == 3).await;
    let mut another = x509(&mut client, reference).await.unwrap();
    assert_eq!(
        next(&mut another).await.unwrap(),
        both,
        "a request is an event"
    );
}

#[tokio::test(start_paused = true)]
async fn bra_36_37_41_a_request_without_what_it_needs_reaches_no_server() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let (mut client, one) = (client(&bed).await, process(workload.id()));
    let before = bed.world.jwt_calls.load(Ordering::SeqCst);
    let no_audience: [&[&str]; 2] = [&[], &[""]];
    for audience in no_audience {
        let status = jwt(&mut client, one.clone(), audience, "")
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }
    let malformed = jwt(&mut client, one, &["there"], "nonsense").await;
    assert_eq!(malformed.unwrap_err().code(), Code::InvalidArgument);
    let nobody = jwt(&mut client, None, &["there"], "").await;
    assert_eq!(nobody.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(bed.world.jwt_calls.load(Ordering::SeqCst), before);
}

/// The error that ends a stream, and how long it took.
async fn ends(stream: &mut Streaming<X509svidResponse>) -> (Status, Duration) {
    let begun = tokio::time::Instant::now();
    loop {
        if let Err(status) = next(stream).await {
            return (status, begun.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn bra_04_45_46_n1_a_stream_ends_with_its_process_and_no_other_process_takes_its_place() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let (ending, staying) = (workload(&bed, "one").await, workload(&bed, "two").await);
    let mut client = client(&bed).await;
    let mut stream = x509(&mut client, process(ending.id())).await.unwrap();
    let mut other = x509(&mut client, process(staying.id())).await.unwrap();
    next(&mut stream).await.unwrap();
    next(&mut other).await.unwrap();
    let pid = ending.id();
    drop(ending);
    let (status, took) = ends(&mut stream).await;
    assert_eq!(reason(&status).unwrap(), "WORKLOAD_NOT_FOUND", "{status}");
    assert!(took < Duration::from_secs(5), "{took:?}");
    assert!(silent(&mut other).await, "the connection serves others");
    let again = x509(&mut client, process(pid)).await.unwrap_err();
    assert_eq!(again.code(), Code::NotFound, "{again}");
    assert_eq!(mintmark_error_code(&again).unwrap().to_string(), "MM-2017");
}

#[tokio::test(start_paused = true)]
async fn what_is_taken_from_a_workload_or_its_broker_ends_the_streams() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let (one, two) = (workload(&bed, "one").await, workload(&bed, "two").await);
    let mut client = client(&bed).await;
    let mut of_one = x509(&mut client, process(one.id())).await.unwrap();
    let mut of_two = x509(&mut client, process(two.id())).await.unwrap();
    next(&mut of_one).await.unwrap();
    next(&mut of_two).await.unwrap();
    bed.world.remove_entry("one");
    let (status, _) = ends(&mut of_one).await;
    assert_eq!(
        reason(&status).unwrap(),
        "WORKLOAD_NOT_ENTITLED",
        "{status}"
    );
    assert!(silent(&mut of_two).await);
    // The broker still has its SVID and its connection.
    bed.world.remove_entry("broker");
    wait_state(&agent, |state| state.entries.len() == 1).await;
    let (status, _) = ends(&mut of_two).await;
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2016");
    for status in refusals(&mut client, process(two.id())).await {
        assert_eq!(
            mintmark_error_code(&status).unwrap().to_string(),
            "MM-2016",
            "{status}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn bra_35_the_agent_spreads_a_change_over_the_streams_of_a_broker() {
    let mut bed = broker::bed().await;
    bed.config.push_splay = Duration::from_secs(2);
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let mut client = client(&bed).await;
    let mut streams = Vec::new();
    for _ in 0..16 {
        let reference = process(workload.id());
        let mut stream = x509_bundles(&mut client, reference).await.unwrap();
        next(&mut stream).await.unwrap();
        streams.push(stream);
    }
    let added = foreign(&bed).1.x509.certificate_der().to_vec();
    bed.world.with(|inner| inner.old_anchors.push(added));
    bed.world.republish_bundle();
    let begun = tokio::time::Instant::now();
    let told = streams.iter_mut().map(async |stream| {
        next(stream).await.unwrap();
        begun.elapsed()
    });
    let told = futures_util::future::join_all(told).await;
    let (first, last) = (told.iter().min().unwrap(), told.iter().max().unwrap());
    assert!(*last - *first > Duration::from_millis(500), "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn bra_49_50_n4_the_leaf_comes_first_and_the_key_is_its_own_in_pkcs8() {
    let bed = broker::bed().await;
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let mut client = client(&bed).await;
    let mut stream = x509(&mut client, process(workload.id())).await.unwrap();
    let message = next(&mut stream).await.unwrap();
    // It checks that the key is that of the first certificate.
    let svid = parsed(&message.svids[0]);
    assert_eq!(svid.serial(), serial(&message.svids[0].x509_svid));
    let now = mintmark_identity::clock::Clock::now(&*bed.clock);
    let bundles: BundleSet = [bed.world.bundle()].into_iter().collect();
    verify_x509_svid(svid.chain(), &bundles, now, Usage::Either).unwrap();
    assert!(message.crl.is_empty());
}

#[tokio::test(start_paused = true)]
async fn bra_53_69_without_an_identity_there_is_an_error_and_no_empty_answer() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    bed.world.remove_entry("one");
    wait_state(&agent, |state| state.entries.len() == 1).await;
    let mut client = client(&bed).await;
    for status in refusals(&mut client, process(workload.id())).await {
        assert_eq!(
            reason(&status).unwrap(),
            "WORKLOAD_NOT_ENTITLED",
            "{status}"
        );
        assert_eq!(mintmark_error_code(&status).unwrap().to_string(), "MM-2003");
    }
}

#[tokio::test(start_paused = true)]
async fn bra_54_67_68_70_hints_are_unique_and_tokens_are_for_the_identity_and_audience_asked_for() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let one = entry_of(&bed, "one");
    for (id, hint) in [("two", "inner"), ("three", "inner"), ("four", "outer")] {
        bed.world.put_entry(second(&one, id, hint));
    }
    wait_state(&agent, |state| state.svids.len() == 5).await;
    let (mut client, reference) = (client(&bed).await, process(workload.id()));
    let mut stream = x509(&mut client, reference.clone()).await.unwrap();
    let message = next(&mut stream).await.unwrap();
    let hints: Vec<&str> = message
        .svids
        .iter()
        .map(|svid| svid.hint.as_str())
        .collect();
    assert_eq!(hints.len(), 3, "{hints:?}");
    assert_eq!(BTreeSet::from_iter(hints), ["", "inner", "outer"].into());

    let all = jwt(&mut client, reference.clone(), &["a", "b"], "")
        .await
        .unwrap();
    assert_eq!(all.len(), 3);
    let four = format!("{OWN}/apps/four");
    let one = jwt(&mut client, reference, &["a", "b"], &four)
        .await
        .unwrap();
    assert_eq!(one.len(), 1);
    assert_eq!(
        (one[0].spiffe_id.as_str(), one[0].hint.as_str()),
        (&*four, "outer")
    );
    let now = mintmark_identity::clock::Clock::now(&*bed.clock);
    let bundles: BundleSet = [bed.world.bundle()].into_iter().collect();
    for audience in ["a", "b"] {
        let audience = Audience::new([audience]).unwrap();
        let token = verify_jwt_svid(&one[0].svid, &audience, &bundles, now, Duration::ZERO);
        assert_eq!(token.unwrap().spiffe_id.to_string(), four);
    }
}

#[tokio::test(start_paused = true)]
async fn bra_60_61_76_77_a_workload_has_the_bundles_of_its_own_entries_and_no_others() {
    let bed = broker::bed().await;
    let agent = bed.start().await;
    let (partner, _): (Bundle, _) = foreign(&bed);
    let domain = partner.trust_domain.clone();
    bed.world.put_federated(partner);
    let (one, two) = (workload(&bed, "one").await, workload(&bed, "two").await);
    let mut federating = entry_of(&bed, "one");
    federating.federates_with = [domain.clone()].into();
    bed.world.put_entry(federating);
    let knows = |state: &node_agent::cache::state::AgentState| {
        let mut entries = state.entries.iter();
        state.bundles.get(&domain).is_some()
            && entries.any(|held| !held.entry.federates_with.is_empty())
    };
    wait_state(&agent, knows).await;
    let mut client = client(&bed).await;
    for (pid, expected) in [(one.id(), &[OWN, FOREIGN][..]), (two.id(), &[OWN])] {
        let mut x509 = x509_bundles(&mut client, process(pid)).await.unwrap();
        let x509 = next(&mut x509).await.unwrap().bundles;
        assert!(x509.keys().eq(expected.iter().copied()), "{x509:?}");
        let mut jwt = jwt_bundles(&mut client, process(pid)).await.unwrap();
        let jwt = next(&mut jwt).await.unwrap().bundles;
        assert!(jwt.keys().eq(expected.iter().copied()), "{jwt:?}");
        for keys in jwt.values() {
            let keys: serde_json::Value = serde_json::from_slice(keys).unwrap();
            for key in keys["keys"].as_array().unwrap() {
                assert!(
                    key.get("x5c").is_none() && key.get("kid").is_some(),
                    "{key}"
                );
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_has_a_share_of_streams_and_requests() {
    let mut bed = broker::bed().await;
    bed.config.limits.streams_per_broker = 1;
    bed.config.limits.requests_per_second_per_broker = 1;
    let _agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    let (mut client, reference) = (client(&bed).await, process(workload.id()));
    let mut stream = x509(&mut client, reference.clone()).await.unwrap();
    next(&mut stream).await.unwrap();
    let refused = x509(&mut client, reference.clone()).await.unwrap_err();
    assert_eq!(
        mintmark_error_code(&refused).unwrap().to_string(),
        "MM-2006",
        "{refused}"
    );
    let too_often = async {
        loop {
            let refused = x509(&mut client, reference.clone()).await.unwrap_err();
            if mintmark_error_code(&refused).unwrap().to_string() == "MM-2018" {
                return refused;
            }
        }
    };
    assert_eq!(within(too_often).await.code(), Code::ResourceExhausted);
    // Workloads have their own.
    assert!(bed.first_x509().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_broker_loses_an_identity_that_leads_to_a_role_even_across_a_restart() {
    use mintmark_proto::mintmark::agent::v1::{PrivilegedIds, Update};

    let mut bed = broker::bed().await;
    let agent = bed.start().await;
    let workload = workload(&bed, "one").await;
    wait_state(&agent, |state| state.entries.len() == 2).await;
    let reference = process(workload.id());
    let mut first = client(&bed).await;
    let mut svids = x509(&mut first, reference.clone()).await.unwrap();
    assert_eq!(ids(&next(&mut svids).await.unwrap()), ["/apps/one"]);
    let spiffe_ids = vec![format!("{OWN}/apps/one")];
    bed.world.push(Update {
        privileged_ids: Some(PrivilegedIds { spiffe_ids }),
        ..Update::default()
    });
    let ended = next(&mut svids).await.unwrap_err();
    assert_eq!(reason(&ended).unwrap(), "WORKLOAD_NOT_ENTITLED");

    drop((first, svids));
    agent.stop().await;
    bed.stop_server().await;
    let _agent = bed.start().await;
    for status in refusals(&mut client(&bed).await, reference).await {
        assert_eq!(reason(&status).unwrap(), "WORKLOAD_NOT_ENTITLED");
    }
}
