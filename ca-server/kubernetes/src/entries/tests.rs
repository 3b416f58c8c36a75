//! Resources become entries, and nothing else changes.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod random_edits;

use std::time::Duration;

use futures_util::future::{AbortHandle, abortable};
use mintmark_identity::entry::RegistrationEntry;
use mintmark_proto::mintmark::raft::v1::DeleteEntries;
use serde_json::{Value, json};

use super::settings::RawEntrySettings;
use super::*;
use crate::deletion_brake::CONFIRMATION_DELAY;
use crate::settings::RawKubernetes;
use crate::testing::{POD_PATH, TestCluster, pod};

const IDS: &str = "/apis/spire.spiffe.io/v1alpha1/clusterspiffeids";
const STATIC_ENTRIES: &str = "/apis/spire.spiffe.io/v1alpha1/clusterstaticentries";
const ISTIO_STYLE: &str =
    "spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}";

/// A cluster with a node, a pod and a namespace, whose resources become entries.
async fn cluster(raw: RawEntrySettings) -> TestCluster {
    with_reconciler(TestCluster::new().await, raw)
}

fn with_reconciler(cluster: TestCluster, raw: RawEntrySettings) -> TestCluster {
    let objects = &cluster.objects;
    objects.put(
        "/api/v1/nodes/node1",
        json!({"metadata": {"uid": "node-uid"}}),
    );
    let labels = json!({"metadata": {"labels": {"backend": "true"}}});
    objects.put("/api/v1/namespaces/shop", labels);
    objects.put(POD_PATH, pod());
    start_reconciler(&cluster, raw);
    cluster
}

/// Aborting the controller and starting another has the effect of a leader change.
fn start_reconciler(cluster: &TestCluster, raw: RawEntrySettings) -> AbortHandle {
    let raw = RawKubernetes {
        cluster: Some("prod".to_owned()),
        entries: Some(raw),
        ..RawKubernetes::default()
    };
    let settings = raw.check(&mut |_, _| {});
    let server = &cluster.server;
    let (tasks, api) = (server.tasks.clone(), cluster.api.clone());
    let entries = EntryReconciler {
        host: server.host.clone(),
        consensus: server.consensus.clone(),
        api,
        watcher: cluster.watcher(),
        cluster: settings.cluster,
        settings: settings.entries.unwrap(),
    };
    let (job, handle) = abortable(async move { entries.run().await });
    tasks.spawn("entries", job.map(|_| ()));
    handle
}

fn stored_entries(cluster: &TestCluster) -> Vec<RegistrationEntry> {
    cluster
        .server
        .consensus
        .read(|state| state.entries().cloned().collect())
}

/// The entries that resources made, as `SPIFFE ID < parent: selectors`, once there are so many.
async fn entries(cluster: &TestCluster, count: usize) -> Vec<String> {
    let consensus = &cluster.server.consensus;
    let mut applied = consensus.watch_position();
    let all = |state: &State| {
        let made = state
            .entries()
            .filter(|entry| entry.id.as_str().starts_with("k8s."));
        let made = made.map(|entry| {
            let selectors = entry.selectors.iter().map(ToString::to_string);
            let selectors = selectors.collect::<Vec<_>>().join(" ");
            format!(
                "{} < {}: {selectors}",
                entry.spiffe_id.path(),
                entry.parent_id.path()
            )
        });
        made.collect::<Vec<_>>()
    };
    let waiting = async {
        loop {
            let found = consensus.read(all);
            if found.len() == count {
                return found;
            }
            applied.changed().await.unwrap();
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(100), waiting).await;
    waited.unwrap_or_else(|_| consensus.read(all))
}

fn spiffe_id(spec: Value) -> Value {
    json!({"spec": spec})
}

#[tokio::test(start_paused = true)]
async fn a_resource_from_spires_documentation_gives_the_same_entry() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let backend = spiffe_id(json!({
        "spiffeIDTemplate": ISTIO_STYLE,
        "namespaceSelector": {"matchLabels": {"backend": "true"}},
    }));
    cluster
        .objects
        .put(&format!("{IDS}/backend-workloads"), backend);
    let made = entries(&cluster, 1).await;
    let agent = "/spire/agent/k8s_psat/prod/node-uid";
    assert_eq!(
        made,
        [format!("/ns/shop/sa/web < {agent}: k8s:pod-uid:pod-uid")]
    );

    let status = cluster
        .objects
        .wait_for(IDS, |id| id.pointer("/status/stats").cloned());
    let status = status.await;
    assert_eq!(status["entriesToSet"], 1, "{status}");
    cluster.objects.delete(POD_PATH);
    assert_eq!(entries(&cluster, 0).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn only_entries_that_resources_made_are_touched() {
    let cluster = cluster(RawEntrySettings::default()).await;
    cluster.name_nodes().await;
    let entry = json!({"spec": {
        "spiffeID": "spiffe://example.org/db", "parentID": "spiffe://example.org/nodes",
        "selectors": ["unix:uid:5"], "x509SVIDTTL": "1h30m0s", "dnsNames": ["db.example.org"],
    }});
    let path = format!("{STATIC_ENTRIES}/db");
    cluster.objects.put(&path, entry);
    assert_eq!(entries(&cluster, 1).await, ["/db < /nodes: unix:uid:5"]);

    // The entry is recreated after it is deleted.
    let consensus = &cluster.server.consensus;
    let id = |state: &State| {
        state
            .entries()
            .find(|one| one.id.as_str() != "nodes")
            .unwrap()
            .id
            .to_string()
    };
    let ids = vec![consensus.read(id)];
    let delete = command::Body::DeleteEntries(DeleteEntries { ids });
    cluster.server.apply(delete).await;
    assert_eq!(entries(&cluster, 1).await.len(), 1);
    cluster.objects.delete(&path);
    assert!(entries(&cluster, 0).await.is_empty());
    assert_eq!(consensus.read(State::entry_count), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fallback_counts_where_no_other_resource_does() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let id = |path: &str, more: Value| {
        let mut spec = json!({"spiffeIDTemplate": format!("spiffe://example.org/{path}")});
        spec.as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        spiffe_id(spec)
    };
    cluster
        .objects
        .put(&format!("{IDS}/any"), id("any", json!({"fallback": true})));
    assert!(entries(&cluster, 1).await[0].starts_with("/any <"));
    let selector = json!({"podSelector": {"matchLabels": {"app": "web"}}});
    cluster
        .objects
        .put(&format!("{IDS}/web"), id("web", selector));
    // Both names of the same pod would be there for a moment otherwise.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(entries(&cluster, 1).await[0].starts_with("/web <"));
}

#[tokio::test(start_paused = true)]
async fn what_a_resource_cannot_give_is_explained() {
    let cluster = cluster(RawEntrySettings::default()).await;
    for (name, spec, problem) in [
        (
            "admin",
            json!({"spiffeIDTemplate": "spiffe://example.org/x", "admin": true}),
            "allow_roles",
        ),
        (
            "label",
            json!({"spiffeIDTemplate": "spiffe://example.org/{{ .PodMeta.Labels.x }}"}),
            "there is no .PodMeta.Labels.x",
        ),
        (
            "other",
            json!({"spiffeIDTemplate": "spiffe://other.test/x"}),
            "other.test",
        ),
        (
            "loop",
            json!({"spiffeIDTemplate": "{{ range .PodMeta }}{{ end }}"}),
            "`range`",
        ),
    ] {
        cluster
            .objects
            .put(&format!("{IDS}/{name}"), spiffe_id(spec));
        let message = cluster.objects.wait_for("/api/v1/events", |event| {
            let is_about = event["involvedObject"]["name"] == name;
            is_about.then(|| event["message"].as_str().unwrap().to_owned())
        });
        let message = message.await;
        assert!(message.contains(problem), "{name}: {message}");
    }
    assert!(entries(&cluster, 0).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn services_of_a_pod_become_dns_names_if_asked() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
        "endpoints": [{"targetRef": {"kind": "Pod", "uid": "pod-uid"}}],
    });
    let path = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices/web-x";
    cluster.objects.put(path, slice);
    let spec = json!({"spiffeIDTemplate": ISTIO_STYLE, "autoPopulateDNSNames": true});
    cluster
        .objects
        .put(&format!("{IDS}/named"), spiffe_id(spec));
    entries(&cluster, 1).await;
    let names = |state: &State| state.entries().next().unwrap().dns_names.clone();
    let names = cluster.server.consensus.read(names);
    assert_eq!(
        names,
        [
            "web",
            "web.shop",
            "web.shop.svc",
            "web.shop.svc.cluster.local"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_slice_reaches_neither_pods_nor_names_of_other_namespaces() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let put_slice = |namespace: &str, name: &str, service: &str| {
        let slice = json!({
            "metadata": {"uid": name, "labels": {"kubernetes.io/service-name": service}},
            "endpoints": [{"targetRef": {"kind": "Pod", "uid": "pod-uid"}}],
        });
        let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
        cluster.objects.put(&format!("{slices}/{name}"), slice);
    };
    put_slice("shop", "a", "db.pay.svc.cluster.local");
    put_slice("other", "b", "no_dns_name");
    put_slice("other", "c", "db");
    let spec = json!({"spiffeIDTemplate": ISTIO_STYLE, "autoPopulateDNSNames": true});
    cluster
        .objects
        .put(&format!("{IDS}/named"), spiffe_id(spec));
    assert_eq!(entries(&cluster, 1).await.len(), 1);
    let consensus = &cluster.server.consensus;
    let names = |state: &State| state.entries().next().unwrap().dns_names.clone();
    assert_eq!(consensus.read(names), [""; 0]);

    put_slice("shop", "a", "web");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(consensus.read(names)[0], "web");
}

#[tokio::test(start_paused = true)]
async fn an_unusable_dns_name_is_reported_and_the_pod_keeps_its_entry() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let spec =
        json!({"spiffeIDTemplate": "spiffe://example.org/x", "dnsNameTemplates": ["10.0.0.1"]});
    cluster
        .objects
        .put(&format!("{IDS}/address"), spiffe_id(spec));
    let message = cluster.objects.wait_for("/api/v1/events", |event| {
        (event["reason"] == "UnusableDNSName").then(|| event["message"].to_string())
    });
    assert!(message.await.contains("10.0.0.1"));
    assert_eq!(entries(&cluster, 1).await.len(), 1);
}

fn static_entry(name: &str, path: &str, parent: &str) -> Value {
    json!({"metadata": {"uid": name}, "spec": {
        "spiffeID": format!("spiffe://example.org{path}"),
        "parentID": format!("spiffe://example.org{parent}"),
        "selectors": ["unix:uid:5"],
    }})
}

#[tokio::test(start_paused = true)]
async fn a_resource_neither_moves_nor_reaches_an_admin_identity_in_any_format() {
    for is_upgraded in [false, true] {
        let cluster = cluster(RawEntrySettings::default()).await;
        if is_upgraded {
            cluster.finish_upgrade().await;
        }
        let put = |name: &str, path: &str, parent: &str| {
            let entry = static_entry(name, path, parent);
            cluster
                .objects
                .put(&format!("{STATIC_ENTRIES}/{name}"), entry);
        };
        put("robot", "/robot", "/ci");
        let before = entries(&cluster, 1).await;
        let admin = Entry {
            admin: true,
            ..mintmark_state::testing::entry(
                "admin",
                "/spire/agent/x509pop/7",
                "/robot",
                &["unix:uid:0"],
            )
        };
        let create = CreateEntries {
            entries: vec![admin],
        };
        cluster
            .server
            .apply(command::Body::CreateEntries(create))
            .await;

        put("robot", "/robot", "/mine");
        put("exchange", "/spire-exchange/7", "/mine");
        for name in ["robot", "exchange"] {
            let message = cluster.warning_about(name).await;
            assert!(message.contains("allow_roles"), "{message}");
            let resource = cluster.objects.get(&format!("{STATIC_ENTRIES}/{name}"));
            assert_eq!(resource.unwrap()["status"]["set"], false);
        }
        assert_eq!(entries(&cluster, 1).await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_omits_most_objects_deletes_only_after_a_second_list() {
    let cluster = TestCluster::new().await;
    for number in 0..12 {
        let (id, path) = (format!("k8s.s{number}.static.prod"), format!("/s{number}"));
        cluster.create(&id, "/nodes", &path, &["unix:uid:5"]).await;
    }
    let cluster = with_reconciler(cluster, RawEntrySettings::default());
    let count = || cluster.server.consensus.read(State::entry_count);
    tokio::time::sleep(CONFIRMATION_DELAY / 3).await;
    assert_eq!(count(), 12);

    // Two objects turn out to exist. An explicit deletion does not wait.
    for name in ["s0", "s1"] {
        let entry = static_entry(name, &format!("/{name}"), "/nodes");
        cluster
            .objects
            .put(&format!("{STATIC_ENTRIES}/{name}"), entry);
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.objects.delete(&format!("{STATIC_ENTRIES}/s1"));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(count(), 11);
    assert_eq!(entries(&cluster, 1).await, ["/s0 < /nodes: unix:uid:5"]);
}

/// Lets the controller finish, and returns the paths of the SPIFFE IDs that resources have assigned.
async fn settled_paths(cluster: &TestCluster) -> Vec<String> {
    tokio::time::sleep(STATUS_PERIOD * 3).await;
    let paths = |state: &State| {
        state
            .entries()
            .map(|entry| entry.spiffe_id.path().to_owned())
            .collect()
    };
    cluster.server.consensus.read(paths)
}

#[tokio::test(start_paused = true)]
async fn a_typo_in_a_template_gives_no_fallback_and_takes_no_identity_away() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let put = |path: &str| {
        let spec = json!({"spiffeIDTemplate": format!("spiffe://example.org/{path}")});
        let resource = json!({"metadata": {"uid": "web"}, "spec": spec});
        cluster.objects.put(&format!("{IDS}/web"), resource);
    };
    put("ns-{{ .PodMeta.Namespce }}");
    // Older CRDs drop `spec.fallback`, but not the label.
    let fallback = json!({
        "metadata": {"labels": {"mintmark-fallback": "true"}},
        "spec": {"spiffeIDTemplate": "spiffe://example.org/any"},
    });
    cluster.objects.put(&format!("{IDS}/any"), fallback);
    assert!(
        cluster
            .warning_about("web")
            .await
            .contains("did you mean Namespace?")
    );
    assert_eq!(settled_paths(&cluster).await, [""; 0]);
    for template in ["ns-{{ .PodMeta.Namespace }}", "{{ .PodMeta.Nmae }}"] {
        put(template);
        assert_eq!(settled_paths(&cluster).await, ["/ns-shop"]);
    }
    cluster.objects.delete(&format!("{IDS}/web"));
    assert_eq!(settled_paths(&cluster).await, ["/any"]);
}

#[tokio::test(start_paused = true)]
async fn a_resource_of_another_class_gets_an_event_and_keeps_its_controllers_status() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let unhandled = spiffe_id(json!({"spiffeIDTemplate": ISTIO_STYLE, "className": "spire-spire"}));
    let mut handled = unhandled.clone();
    handled["status"] = json!({"stats": {"entriesToSet": 7}});
    for (name, resource, expected) in [("handled", handled, 7), ("unhandled", unhandled, 0)] {
        let path = format!("{IDS}/{name}");
        cluster.objects.put(&path, resource);
        assert!(
            cluster
                .warning_about(name)
                .await
                .contains(r#"className is "spire-spire""#)
        );
        assert_eq!(settled_paths(&cluster).await, [""; 0]);
        assert_eq!(
            cluster.objects.get(&path).unwrap()["status"]["stats"]["entriesToSet"],
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_equal_static_entry_is_masked_until_the_first_is_deleted() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let entry = json!({"spec": {
        "spiffeID": "spiffe://example.org/db", "parentID": "spiffe://example.org/nodes",
        "selectors": ["unix:uid:5"], "x509SVIDTTL": "1.5h",
    }});
    let [first, second] = ["first", "second"].map(|name| format!("{STATIC_ENTRIES}/{name}"));
    for path in [&first, &second] {
        cluster.objects.put(path, entry.clone());
        assert_eq!(settled_paths(&cluster).await, ["/db"]);
    }
    let status = || cluster.objects.get(&second).unwrap()["status"].clone();
    assert_eq!(
        status(),
        json!({"rendered": true, "masked": true, "set": false})
    );
    cluster.objects.delete(&first);
    assert_eq!(settled_paths(&cluster).await, ["/db"]);
    assert_eq!(status()["set"], true);
}

#[test]
fn ignored_namespaces_are_patterns_for_whole_names() {
    let check = |pattern: &str| {
        let raw = RawEntrySettings {
            ignore_namespaces: Some(vec![pattern.to_owned()]),
            ..RawEntrySettings::default()
        };
        let mut is_valid = true;
        let settings = raw.check(&mut |_, _| is_valid = false);
        is_valid.then(|| ["shop", "openshift-dns"].map(|name| settings.ignores_namespace(name)))
    };
    assert_eq!(check("openshift-.*"), Some([false, true]));
    assert_eq!(check("shop|open"), Some([true, false]));
    assert_eq!(check("*-dns"), None);
}

#[tokio::test(start_paused = true)]
async fn resources_set_the_key_type_and_an_unusable_one_does_not_block_others() {
    let cluster = cluster(RawEntrySettings::default()).await;
    cluster.name_nodes().await;
    cluster.finish_upgrade().await;
    let pods = spiffe_id(json!({"spiffeIDTemplate": ISTIO_STYLE, "keyType": "ec-p384"}));
    cluster.objects.put(&format!("{IDS}/pods"), pods);
    for (key_type, is_required) in [
        ("rsa-2048", false),
        ("dsa", false),
        ("ec-p256", true),
        ("ml-dsa-65", true),
    ] {
        let entry = json!({"spec": {
            "spiffeID": format!("spiffe://example.org/{key_type}"), "parentID": "spiffe://example.org/nodes",
            "selectors": ["unix:uid:5"], "keyType": key_type, "requirePostQuantum": is_required,
        }});
        cluster
            .objects
            .put(&format!("{STATIC_ENTRIES}/{key_type}"), entry);
    }
    assert_eq!(entries(&cluster, 3).await.len(), 2);
    let key_types =
        |state: &State| BTreeSet::from_iter(state.entries().map(|one| one.key_type.as_field()));
    assert_eq!(
        cluster.server.consensus.read(key_types),
        ["", "ec-p384", "rsa-2048"].into()
    );
}

/// Creates or edits a resource that gives every pod the identity of its service account.
fn put_istio_style(cluster: &TestCluster, name: &str, mut spec: Value) {
    spec.as_object_mut()
        .unwrap()
        .entry("spiffeIDTemplate")
        .or_insert_with(|| json!(ISTIO_STYLE));
    let resource = json!({"metadata": {"uid": name}, "spec": spec});
    cluster.objects.put(&format!("{IDS}/{name}"), resource);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_resource_is_reported_until_it_is_corrected() {
    let cluster = cluster(RawEntrySettings::default()).await;
    cluster.finish_upgrade().await;
    put_istio_style(&cluster, "chart", json!({"fallback": true}));
    settled_paths(&cluster).await;
    let problem =
        || cluster.objects.get(&format!("{IDS}/shop")).unwrap()["status"]["problem"].take();
    for (spec, words) in [
        (
            json!({"spiffeIDTemplate": "{{ .TrustDomain }"}),
            "spiffeIDTemplate",
        ),
        (json!({"admin": true}), "allow_roles"),
        (
            json!({"dnsNameTemplates": ["{{ .PodMeta.Labels.x }}"]}),
            "pod shop/web-1",
        ),
        (json!({"keyType": "ml-dsa-65"}), "ML-DSA"),
        (
            json!({"spiffeIDTemplate": "spiffe://example.org/mintmark/x"}),
            "/mintmark/x",
        ),
    ] {
        let before = stored_entries(&cluster);
        put_istio_style(&cluster, "shop", spec);
        assert_eq!(settled_paths(&cluster).await, ["/ns/shop/sa/web"]);
        assert_eq!(stored_entries(&cluster), before);
        assert!(problem().to_string().contains(words), "{}", problem());
        let (_, finding) = cluster.failures.list().remove(0);
        assert!(
            finding.contains("ClusterSPIFFEID shop") && finding.contains(words),
            "{finding}"
        );

        put_istio_style(&cluster, "shop", json!({}));
        settled_paths(&cluster).await;
        assert_eq!((problem(), cluster.failures.list()), (Value::Null, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_updates_the_entry_in_place_in_any_format() {
    for is_upgraded in [false, true] {
        let cluster = cluster(RawEntrySettings::default()).await;
        if is_upgraded {
            cluster.finish_upgrade().await;
        }
        let settled = async || {
            assert_eq!(settled_paths(&cluster).await.len(), 1);
            let entry = stored_entries(&cluster).remove(0);
            assert_eq!(entry.id.as_str(), "k8s.pod-uid.chart.prod");
            (entry.selectors.len(), entry.dns_names.len())
        };
        put_istio_style(&cluster, "chart", json!({"fallback": true}));
        for (spec, expected) in [
            (json!({"dnsNameTemplates": ["web.test"]}), (1, 1)),
            (
                json!({"workloadSelectorTemplates": ["k8s:ns:shop"]}),
                (2, 0),
            ),
        ] {
            assert_eq!(settled().await, (1, 0));
            put_istio_style(&cluster, "shop", spec);
            assert_eq!(settled().await, expected);
            cluster.objects.delete(&format!("{IDS}/shop"));
        }
        assert_eq!(settled().await, (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn the_entry_of_a_rejected_resource_follows_a_node_that_registers_again() {
    let cluster = cluster(RawEntrySettings::default()).await;
    put_istio_style(&cluster, "shop", json!({}));
    let before = entries(&cluster, 1).await.remove(0);
    let reserved = json!({"spiffeIDTemplate": "spiffe://example.org/mintmark/x"});
    put_istio_style(&cluster, "shop", reserved);
    cluster.warning_about("shop").await;
    let node = json!({"metadata": {"uid": "new-uid"}});
    cluster.objects.put("/api/v1/nodes/node1", node);
    settled_paths(&cluster).await;
    assert_eq!(
        entries(&cluster, 1).await,
        [before.replace("node-uid", "new-uid")]
    );
}

#[tokio::test(start_paused = true)]
async fn an_invalid_edit_does_not_narrow_but_a_removed_label_still_withdraws() {
    let cluster = cluster(RawEntrySettings::default()).await;
    let selector = json!({"matchLabels": {"backend": "true"}});
    put_istio_style(
        &cluster,
        "shop",
        json!({"namespaceSelector": selector, "autoPopulateDNSNames": true}),
    );
    assert_eq!(settled_paths(&cluster).await.len(), 1);
    for mut spec in [json!({"ttl": "soon"}), json!({"admin": true})] {
        spec["podSelector"] = json!({"matchLabels": {"app": "other"}});
        put_istio_style(&cluster, "shop", spec);
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        assert_eq!(settled_paths(&cluster).await.len(), 1);
    }
    cluster
        .objects
        .put("/api/v1/namespaces/shop", json!({"metadata": {}}));
    assert_eq!(settled_paths(&cluster).await, [""; 0]);
}
