//! Adds the user and group selectors of the `unix` attestor, whose names come from the user database.
//!
//! The database may be a network service, so lookups have a timeout and their own slots. `getent` and some NSS modules
//! report an outage as "no such account", so a name that disappears is unchecked rather than absent.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use mintmark_runtime::disk::Disk;
use parking_lot::Mutex;

use super::{
    attestor::AttestedProcess,
    procfs::ProcessInfo,
    slots::{SLOTS_PER_QUOTA, Slots},
    unix::SELECTOR_KIND,
};

const TIMEOUT: Duration = Duration::from_secs(4);

/// The role of an ID in a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IdRole {
    User,
    Group,
    SupplementaryGroup,
}

impl IdRole {
    /// Returns the names of the selectors for the ID and for its name.
    pub(super) fn selector_names(self) -> (&'static str, &'static str) {
        match self {
            Self::User => ("uid", "user"),
            Self::Group => ("gid", "group"),
            Self::SupplementaryGroup => ("supplementary_gid", "supplementary_group"),
        }
    }

    fn database(self) -> &'static str {
        match self {
            Self::User => "passwd",
            Self::Group | Self::SupplementaryGroup => "group",
        }
    }
}

/// A client of the user database.
#[derive(Debug)]
pub(super) struct AccountNames {
    disk: Arc<dyn Disk>,
    process_info: Arc<dyn ProcessInfo>,
    /// By quota key, which is `None` for diagnostics.
    slots: Arc<Slots<Option<String>>>,
    /// The last name of each ID, by database. It cannot grow beyond the accounts that exist.
    seen: Mutex<BTreeMap<(&'static str, u32), String>>,
}

impl AccountNames {
    pub(super) fn new(disk: Arc<dyn Disk>, process_info: Arc<dyn ProcessInfo>) -> Self {
        Self {
            disk,
            process_info,
            slots: Slots::new(SLOTS_PER_QUOTA),
            seen: Mutex::default(),
        }
    }

    /// Returns a user's primary group, if it can be determined.
    pub(super) async fn primary_group(&self, uid: u32) -> Option<u32> {
        let account = self.query(None, move |info| info.user(uid)).await;
        Some(account.ok()??.gid)
    }

    /// Adds the names of `ids`, which belong to a process of the user `uid`.
    pub(super) async fn add_to(
        &self,
        found: &mut AttestedProcess,
        uid: u32,
        ids: &[(IdRole, u32)],
        quota_key: Option<String>,
    ) {
        let gids: Vec<u32> = ids
            .iter()
            .filter(|(role, _)| *role != IdRole::User)
            .map(|(_, gid)| *gid)
            .collect();
        let both = self
            .query(quota_key, move |info| {
                Ok((info.user(uid), info.group_names(&gids)))
            })
            .await;
        for &(role, id) in ids {
            let name = both.as_ref().and_then(|(user, groups)| match role {
                IdRole::User => user.as_ref().map(|user| user.as_ref().map(|one| &one.name)),
                _ => groups.as_ref().map(|names| names.get(&id)),
            });
            self.add_name(found, role, id, name);
        }
    }

    fn add_name(
        &self,
        found: &mut AttestedProcess,
        role: IdRole,
        id: u32,
        name: Result<Option<&String>, &io::Error>,
    ) {
        let ((_, key), database) = (role.selector_names(), role.database());
        let scope = format!("{SELECTOR_KIND}:{key}");
        let advice = format!("check `getent {database} {id}`");
        let mut seen = self.seen.lock();
        match name {
            Ok(Some(name)) => {
                found.add(SELECTOR_KIND, key, name);
                if seen.insert((database, id), name.clone()).as_ref() != Some(name) {
                    // If another ID has lost this name, that is no outage, and its processes must not keep it.
                    seen.retain(|other, known| other.0 != database || other.1 == id || known.as_str() != name.as_str());
                }
            }
            // The C library may report an unknown ID as `ENOENT`, getpwuid_r(3).
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                if !found.unchecked.iter().any(|gap| gap.scope == scope) {
                    let reason = format!("the user database is unavailable: {error}; {advice}");
                    found.add_unchecked(scope, reason);
                }
            }
            _ => match seen.get(&(database, id)) {
                Some(name) => found.add_unlisted(
                    format!("{scope}:{name}"),
                    format!("the user database no longer lists {name}; {advice}, or delete the entries that select this name"),
                ),
                None if role == IdRole::User => found.add_unreadable(scope, format!("uid {id} has no account")),
                None => found.add_unreadable(scope, format!("gid {id} has no name")),
            },
        }
    }

    async fn query<T: Send + 'static>(
        &self,
        quota_key: Option<String>,
        lookup: impl FnOnce(&dyn ProcessInfo) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let process_info = Arc::clone(&self.process_info);
        let query = async move {
            let slot = self.slots.acquire(quota_key).await;
            let work = move || {
                // A lookup cannot be cancelled, so it keeps its slot after the timeout.
                let _slot = slot;
                lookup(process_info.as_ref())
            };
            self.disk.run(work).await
        };
        let late = |_| io::Error::other(format!("no response within {} s", TIMEOUT.as_secs()));
        tokio::time::timeout(TIMEOUT, query).await.map_err(late)??
    }
}
