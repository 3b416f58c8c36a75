//! Looks up users and groups by ID or name. All calls block.
//!
//! Lookups find any account known to the host's C library, even in a static binary. A static binary reads `/etc/passwd`
//! and `/etc/group` directly, and runs `getent` for other sources such as LDAP.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, Stdio};

use nix::unistd::{Gid, Group, Uid, User};

/// The program used to query the host's C library. It is missing on systems without a C library, such as Mintmark's
/// container image.
const GETENT: &str = "/usr/bin/getent";

/// A user account.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserAccount {
    /// The login name.
    pub name: String,
    /// The user ID.
    pub uid: u32,
    /// The ID of the primary group.
    pub gid: u32,
}

impl From<User> for UserAccount {
    fn from(user: User) -> Self {
        Self {
            name: user.name,
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
        }
    }
}

/// Looks up a user by ID.
///
/// # Errors
/// If the user database cannot be read.
pub fn user_by_id(uid: u32) -> io::Result<Option<UserAccount>> {
    if let Some(user) = User::from_uid(Uid::from_raw(uid))? {
        return Ok(Some(user.into()));
    }
    let others = ask_machine("passwd", &[uid.to_string()])?;
    let mut others = others.lines().filter_map(parse_user);
    Ok(others.find(|user| user.uid == uid))
}

/// Looks up a user by name.
///
/// # Errors
/// If the user database cannot be read.
pub fn user_by_name(name: &str) -> io::Result<Option<UserAccount>> {
    if let Some(user) = User::from_name(name)? {
        return Ok(Some(user.into()));
    }
    let others = ask_machine("passwd", &[name.to_owned()])?;
    let mut others = others.lines().filter_map(parse_user);
    Ok(others.find(|user| user.name == name))
}

/// Looks up group names, omitting IDs that have none.
///
/// # Errors
/// If the group database cannot be read.
pub fn group_names(gids: &[u32]) -> io::Result<BTreeMap<u32, String>> {
    let mut names = BTreeMap::new();
    let mut unknown = Vec::new();
    for gid in gids {
        match Group::from_gid(Gid::from_raw(*gid))? {
            Some(group) => _ = names.insert(*gid, group.name),
            None => unknown.push(gid.to_string()),
        }
    }
    // A process may have thousands of groups, so query them in one call.
    if !unknown.is_empty() {
        let others = ask_machine("group", &unknown)?;
        let others = others.lines().filter_map(parse_group);
        names.extend(others.filter(|(gid, _)| gids.contains(gid)));
    }
    Ok(names)
}

/// Looks up a group ID by name.
///
/// # Errors
/// If the group database cannot be read.
pub fn group_id(name: &str) -> io::Result<Option<u32>> {
    if let Some(group) = Group::from_name(name)? {
        return Ok(Some(group.gid.as_raw()));
    }
    let others = ask_machine("group", &[name.to_owned()])?;
    let mut others = others.lines().filter_map(parse_group);
    Ok(others.find(|(_, found)| found == name).map(|(gid, _)| gid))
}

/// Queries the host's C library if this is a musl build. Other builds already use it directly.
fn ask_machine(database: &str, keys: &[String]) -> io::Result<String> {
    if cfg!(target_env = "musl") {
        ask_getent(database, keys)
    } else {
        Ok(String::new())
    }
}

/// Runs `getent`, which prints one line per key that it finds.
fn ask_getent(database: &str, keys: &[String]) -> io::Result<String> {
    let mut getent = Command::new(GETENT);
    getent.arg(database).args(keys).env_clear();
    match getent.stdin(Stdio::null()).stderr(Stdio::null()).output() {
        Ok(answer) => Ok(String::from_utf8_lossy(&answer.stdout).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// `name:password:uid:gid:…`
fn parse_user(line: &str) -> Option<UserAccount> {
    let mut fields = line.split(':');
    Some(UserAccount {
        name: fields.next()?.to_owned(),
        uid: fields.nth(1)?.parse().ok()?,
        gid: fields.next()?.parse().ok()?,
    })
}

/// `name:password:gid:…`
fn parse_group(line: &str) -> Option<(u32, String)> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    Some((fields.nth(1)?.parse().ok()?, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_found_in_every_way_and_a_number_without_account_in_none() {
        let root = user_by_id(0).unwrap().unwrap();
        assert_eq!((root.name.as_str(), root.uid, root.gid), ("root", 0, 0));
        assert_eq!(user_by_name("root").unwrap(), Some(root));
        assert_eq!(group_id("root").unwrap(), Some(0));
        let nobody = 3_999_999_999;
        assert_eq!(user_by_id(nobody).unwrap(), None);
        assert_eq!(
            group_names(&[0, nobody]).unwrap(),
            [(0, "root".to_owned())].into()
        );
    }

    #[test]
    fn what_getent_prints_is_understood_as_the_same_accounts() {
        let keys = ["0".to_owned(), "3999999999".to_owned()];
        let users = ask_getent("passwd", &keys).unwrap();
        let users: Vec<_> = users.lines().filter_map(parse_user).collect();
        assert_eq!(users, [user_by_id(0).unwrap().unwrap()]);
        let groups = ask_getent("group", &keys).unwrap();
        let groups: Vec<_> = groups.lines().filter_map(parse_group).collect();
        assert_eq!(groups, [(0, "root".to_owned())]);
    }
}
