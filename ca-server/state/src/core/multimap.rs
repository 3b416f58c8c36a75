//! A sorted one-to-many map for secondary indexes.
//!
//! The representation is canonical: keys without values are removed and the smallest value is stored inline, so maps
//! with equal contents compare equal. Most keys have a single value, which needs no extra allocation.

use std::collections::{BTreeMap, BTreeSet};

/// Maps each key to a set of values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SortedMultimap<K, V>(BTreeMap<K, Values<V>>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Values<V> {
    least: V,
    /// Boxed, because few keys have more than one value. Never an empty set.
    #[expect(
        clippy::box_collection,
        reason = "most have none, and an empty set is three words"
    )]
    others: Option<Box<BTreeSet<V>>>,
}

impl<V> Values<V> {
    fn iter(&self) -> impl Iterator<Item = &V> {
        let others = self.others.iter().flat_map(|others| others.iter());
        std::iter::once(&self.least).chain(others)
    }
}

impl<K, V> Default for SortedMultimap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone, V: Ord + Clone> SortedMultimap<K, V> {
    pub(crate) fn insert(&mut self, key: &K, value: &V) {
        let mut value = value.clone();
        match self.0.get_mut(key) {
            Some(values) if values.least == value => {}
            Some(values) => {
                if value < values.least {
                    std::mem::swap(&mut value, &mut values.least);
                }
                values.others.get_or_insert_default().insert(value);
            }
            None => {
                let least = value;
                let alone = Values {
                    least,
                    others: None,
                };
                self.0.insert(key.clone(), alone);
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &K, value: &V) {
        let Some(values) = self.0.get_mut(key) else {
            return;
        };
        match &mut values.others {
            Some(others) if values.least != *value => {
                others.remove(value);
            }
            Some(others) => values.least = others.pop_first().unwrap_or_else(|| value.clone()),
            None if values.least == *value => {
                self.0.remove(key);
                return;
            }
            None => {}
        }
        values.others.take_if(|others| others.is_empty());
    }

    pub(crate) fn get<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a V> + use<'a, K, V> {
        self.0.get(key).into_iter().flat_map(Values::iter)
    }

    /// Iterates in order over all pairs, starting at key `first`.
    pub(crate) fn iter_from(&self, first: Option<&K>) -> impl Iterator<Item = (&K, &V)> {
        use std::ops::Bound::{Included, Unbounded};
        let from = first.map_or(Unbounded, Included);
        let keys = self.0.range::<K, _>((from, Unbounded));
        keys.flat_map(|(key, values)| values.iter().map(move |value| (key, value)))
    }

    /// All pairs with a greater key, in order.
    pub(crate) fn iter_after(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let keys = self.0.range((Excluded(key), Unbounded));
        keys.flat_map(|(key, values)| values.iter().map(move |value| (key, value)))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Iterates in order over the keys, starting at `first`.
    pub(crate) fn keys_from(&self, first: K) -> impl Iterator<Item = &K> {
        self.0.range(first..).map(|(key, _)| key)
    }

    pub(crate) fn count(&self, key: &K) -> usize {
        self.0.get(key).map_or(0, |values| {
            let others = values.others.as_ref().map_or(0, |others| others.len());
            others.saturating_add(1)
        })
    }

    /// Returns the stored copy of a key, so that callers can share its allocation.
    pub(crate) fn interned_key(&self, key: &K) -> Option<&K> {
        self.0.get_key_value(key).map(|(held, _)| held)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_index_behaves_like_a_map_of_sets(
            steps in prop::collection::vec((any::<bool>(), 0_u8..3, 0_u8..6), 0..40)
        ) {
            let mut index = SortedMultimap::default();
            let mut model: BTreeMap<u8, BTreeSet<u8>> = BTreeMap::new();
            for (add, key, value) in steps {
                if add {
                    index.insert(&key, &value);
                    model.entry(key).or_default().insert(value);
                } else {
                    index.remove(&key, &value);
                    model.entry(key).or_default().remove(&value);
                }
            }
            let mut anew = SortedMultimap::default();
            for key in 0..3 {
                let values = model.remove(&key).unwrap_or_default();
                prop_assert_eq!(index.count(&key), values.len());
                prop_assert_eq!(index.interned_key(&key).is_some(), !values.is_empty());
                prop_assert!(index.get(&key).eq(&values));
                values.iter().rev().for_each(|value| anew.insert(&key, value));
            }
            let pairs = (0..3).flat_map(|key| {
                let values: Vec<u8> = index.get(&key).copied().collect();
                values.into_iter().map(move |value| (key, value))
            });
            let pairs: Vec<(u8, u8)> = pairs.collect();
            for first in [None, Some(1)] {
                let is_wanted = |(key, _): &(u8, u8)| first.is_none_or(|first| *key >= first);
                let wanted: Vec<_> = pairs.iter().copied().filter(is_wanted).collect();
                let found = index.iter_from(first.as_ref()).map(|(key, value)| (*key, *value));
                prop_assert_eq!(found.collect::<Vec<_>>(), wanted);
            }
            prop_assert_eq!(index, anew);
        }
    }
}
