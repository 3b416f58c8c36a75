//! The objects of a fake Kubernetes API, which can be listed, watched and modified.
//!
//! Every change increments the object's version, and a change based on an old version is rejected. Authorization,
//! schemas and defaulted fields are not modelled.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use http::{Method, StatusCode, Uri};
use serde_json::{Value, json};
use tokio::sync::watch;

/// The object store. Clones share it.
#[derive(Clone, Debug)]
pub struct FakeKubernetesObjects(Arc<watch::Sender<ObjectStore>>);

#[derive(Debug, Default)]
struct ObjectStore {
    version: u64,
    /// By their paths.
    objects: BTreeMap<String, Value>,
    changes: Vec<ObjectEvent>,
    /// Paths at which every write is rejected.
    rejected_paths: Vec<String>,
    /// Watches cannot continue from an earlier version.
    compacted_version: u64,
}

#[derive(Clone, Debug)]
struct ObjectEvent {
    version: u64,
    kind: &'static str,
    path: String,
    object: Value,
}

impl Default for FakeKubernetesObjects {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(ObjectStore::default())))
    }
}

impl FakeKubernetesObjects {
    /// Returns a router that serves the objects at their paths.
    pub fn router(&self) -> Router {
        let objects = self.clone();
        Router::new().fallback(async move |method: Method, uri: Uri, body: String| {
            objects.answer(&method, &uri, &body)
        })
    }

    /// Creates or replaces the object at `path`.
    pub fn put(&self, path: &str, object: Value) {
        self.0.send_modify(|store| {
            store.put(path, object);
        });
    }

    /// Deletes an object.
    pub fn delete(&self, path: &str) {
        self.0.send_modify(|store| {
            store.delete(path);
        });
    }

    /// Discards the history, so that all watches miss their pending events and must list again.
    pub fn compact(&self) {
        self.0.send_modify(|store| {
            store.version += 1;
            store.compacted_version = store.version;
            store.changes.clear();
        });
    }

    /// Rejects every later write to this path, as validation would.
    pub fn reject_writes(&self, path: &str) {
        self.0
            .send_modify(|store| store.rejected_paths.push(path.to_owned()));
    }

    /// The object at a path.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<Value> {
        self.0.borrow().objects.get(path).cloned()
    }

    /// The objects of one kind, such as `/api/v1/events`.
    #[must_use]
    pub fn list(&self, collection: &str) -> Vec<Value> {
        self.0.borrow().list(collection, None)
    }

    /// Waits until `look` finds something among the objects of one kind.
    pub async fn wait_for<T>(
        &self,
        collection: &str,
        mut look: impl FnMut(&Value) -> Option<T>,
    ) -> T {
        let mut changed = self.0.subscribe();
        loop {
            changed.borrow_and_update();
            if let Some(found) = self.list(collection).iter().find_map(&mut look) {
                return found;
            }
            changed.changed().await.unwrap();
        }
    }

    fn answer(&self, method: &Method, uri: &Uri, body: &str) -> Response {
        let query = uri.query().unwrap_or_default();
        let query: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .collect();
        let label = query.get("labelSelector").map(String::as_str);
        let path = uri.path();
        if query.contains_key("watch") {
            let since = query
                .get("resourceVersion")
                .and_then(|text| text.parse().ok());
            return self.follow(path.to_owned(), since.unwrap_or_default());
        }
        if method != Method::GET && self.0.borrow().rejected_paths.iter().any(|one| one == path) {
            let refusal = json!({"message": format!("{path} is invalid")});
            return (StatusCode::UNPROCESSABLE_ENTITY, axum::Json(refusal)).into_response();
        }
        let body = || serde_json::from_str::<Value>(body).unwrap();
        let mut answer = (
            StatusCode::NOT_FOUND,
            json!({"message": format!("{path} not found")}),
        );
        self.0.send_if_modified(|store| {
            let before = store.version;
            let found = match method.as_str() {
                "GET" if store.objects.contains_key(path) => store.objects.get(path).cloned(),
                "GET" if is_object_path(path) => None,
                "GET" => Some(json!({
                    "metadata": {"resourceVersion": store.version.to_string()},
                    "items": store.list(path, label),
                })),
                "POST" => {
                    let object = body();
                    let name = object.pointer("/metadata/name").and_then(Value::as_str);
                    let path = format!("{path}/{}", name.unwrap());
                    Some(store.put(&path, object))
                }
                "DELETE" => store.delete(path),
                method => store.change(path, body(), method == "PATCH"),
            };
            if let Some(found) = found {
                answer = (StatusCode::OK, found);
            }
            store.version != before
        });
        let (mut status, object) = answer;
        if object.get("conflict").is_some() {
            status = StatusCode::CONFLICT;
        }
        (status, axum::Json(object)).into_response()
    }

    /// Streams one line per change to a collection after version `since`.
    fn follow(&self, collection: String, since: u64) -> Response {
        let changed = self.0.subscribe();
        let lines = stream::unfold((changed, since), move |(mut changed, since)| {
            let collection = collection.clone();
            async move {
                loop {
                    let next = changed.borrow_and_update().next_event(&collection, since);
                    if let Some(event) = next {
                        let line = json!({"type": event.kind, "object": event.object});
                        let line = Ok::<_, Infallible>(format!("{line}\n"));
                        return Some((line, (changed, event.version)));
                    }
                    changed.changed().await.ok()?;
                }
            }
        });
        Body::from_stream(lines).into_response()
    }
}

impl ObjectStore {
    /// The first change of one kind after a version.
    fn next_event(&self, collection: &str, since: u64) -> Option<ObjectEvent> {
        if since < self.compacted_version {
            return Some(ObjectEvent {
                version: u64::MAX,
                kind: "ERROR",
                path: collection.to_owned(),
                object: json!({"code": 410}),
            });
        }
        let is_next = |event: &&ObjectEvent| {
            event.version > since && collection_of(&event.path) == collection
        };
        self.changes.iter().find(is_next).cloned()
    }

    fn list(&self, collection: &str, label: Option<&str>) -> Vec<Value> {
        let is_wanted = |object: &Value| {
            let Some((key, value)) = label.and_then(|label| label.split_once('=')) else {
                return true;
            };
            let labels = object.pointer("/metadata/labels");
            labels
                .and_then(|labels| labels.get(key))
                .and_then(Value::as_str)
                == Some(value)
        };
        let objects = self.objects.iter();
        let is_member = |path: &str| {
            let in_namespace = path.rsplit_once('/').map(|(parent, _)| parent);
            collection_of(path) == collection || in_namespace == Some(collection)
        };
        let objects = objects.filter(|(path, object)| is_member(path) && is_wanted(object));
        objects.map(|(_, object)| object.clone()).collect()
    }

    fn put(&mut self, path: &str, mut object: Value) -> Value {
        self.version += 1;
        let parts: Vec<&str> = path.split('/').collect();
        let namespace = parts.iter().position(|part| *part == "namespaces");
        let namespace = namespace.filter(|at| parts.len() > at + 2);
        let metadata = object.as_object_mut().unwrap();
        let metadata = metadata.entry("metadata").or_insert_with(|| json!({}));
        let metadata = metadata.as_object_mut().unwrap();
        metadata.insert("name".to_owned(), json!(parts.last()));
        if let Some(at) = namespace {
            metadata.insert("namespace".to_owned(), json!(parts.get(at + 1)));
        }
        metadata
            .entry("uid")
            .or_insert_with(|| json!(format!("uid-{}", self.version)));
        metadata.insert(
            "resourceVersion".to_owned(),
            json!(self.version.to_string()),
        );
        let before = self.objects.insert(path.to_owned(), object.clone());
        self.changes.push(ObjectEvent {
            version: self.version,
            kind: if before.is_some() {
                "MODIFIED"
            } else {
                "ADDED"
            },
            path: path.to_owned(),
            object: object.clone(),
        });
        object
    }

    /// Replaces an object or its status, or applies some of its fields.
    fn change(&mut self, path: &str, sent: Value, applies: bool) -> Option<Value> {
        let (path, part) = match path.strip_suffix("/status") {
            Some(path) => (path, Some("status")),
            None => (path, None),
        };
        let Some(known) = self.objects.get(path) else {
            return (applies && part.is_none()).then(|| self.put(path, sent));
        };
        let version = |object: &Value| object.pointer("/metadata/resourceVersion").cloned();
        if !applies && version(known) != version(&sent) {
            let message = "the object has been modified";
            return Some(json!({"message": message, "conflict": true}));
        }
        let mut object = known.clone();
        let fields = sent.as_object()?.iter();
        for (name, value) in fields.filter(|(name, _)| match part {
            Some(part) => *name == part,
            None => *name != "metadata" && *name != "status",
        }) {
            object.as_object_mut()?.insert(name.clone(), value.clone());
        }
        Some(self.put(path, object))
    }

    fn delete(&mut self, path: &str) -> Option<Value> {
        let object = self.objects.remove(path)?;
        self.version += 1;
        self.changes.push(ObjectEvent {
            version: self.version,
            kind: "DELETED",
            path: path.to_owned(),
            object: object.clone(),
        });
        Some(object)
    }
}

/// Whether a path is that of one object, rather than of all of a kind.
fn is_object_path(path: &str) -> bool {
    // `/api/v1/pods` has a part less than the paths of other groups.
    let parts = path.split('/').count() + usize::from(path.starts_with("/api/"));
    parts.is_multiple_of(2)
}

/// Returns the path of an object's collection across all namespaces.
fn collection_of(path: &str) -> String {
    let mut parts: Vec<&str> = path.split('/').collect();
    parts.pop();
    let namespace = parts.iter().position(|part| *part == "namespaces");
    if let Some(at) = namespace.filter(|at| parts.len() > at + 2) {
        parts.drain(at..at + 2);
    }
    parts.join("/")
}
