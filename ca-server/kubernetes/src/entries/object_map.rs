//! A local cache of the objects of one kind, updated from a watch.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_k8s::ObjectChange;

/// Cached objects, indexed by a caller-defined key.
#[derive(Debug)]
pub struct ObjectMap<T> {
    objects: BTreeMap<String, T>,
    /// Whether the initial list has been received.
    pub has_initial_list: bool,
}

impl<T> Default for ObjectMap<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            has_initial_list: false,
        }
    }
}

impl<T: PartialEq> ObjectMap<T> {
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&T> {
        self.objects.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        self.objects.iter()
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.objects.values()
    }

    /// Applies a change. Returns the changed keys with their previous values.
    pub fn update(
        &mut self,
        change: ObjectChange<T>,
        key: impl Fn(&T) -> &str,
    ) -> BTreeMap<String, Option<T>> {
        let mut changed = BTreeMap::new();
        let (put, gone) = match change {
            ObjectChange::Upserted(object) => (vec![object], BTreeSet::new()),
            ObjectChange::Deleted(object) => {
                (Vec::new(), BTreeSet::from([key(&object).to_owned()]))
            }
            ObjectChange::Snapshot(all) => {
                self.has_initial_list = true;
                let mut gone: BTreeSet<String> = self.objects.keys().cloned().collect();
                for object in &all {
                    gone.remove(key(object));
                }
                (all, gone)
            }
        };
        for key in gone {
            if let Some(before) = self.objects.remove(&key) {
                changed.insert(key, Some(before));
            }
        }
        for object in put {
            let key = key(&object).to_owned();
            if self.objects.get(&key) != Some(&object) {
                let before = self.objects.insert(key.clone(), object);
                changed.insert(key, before);
            }
        }
        changed
    }
}
