//! Decides whether the files may change, take over or delete an existing object.
//!
//! An object has at most one owner, which changes only if the new owner's files say so.

use std::path::Path;

use mintmark_client::failure::Failure;
use mintmark_identity::scope::Scope;
use mintmark_proto::code;
use mintmark_proto::header::EntryOrigin;

use super::plan::Kind;

/// The owner of an existing object, as far as the cluster records it.
#[derive(Clone, Copy)]
pub enum Owner<'a> {
    Named(&'a str),
    /// The hash of an owner's name.
    Hashed(&'a str),
    /// The hash of an owner's name, or of the name of a file or directory that has no owner.
    Origin(&'a str),
    /// Digits that are either random or such a hash. Empty if the object was not created from files.
    Unknown(&'a str),
}

impl Owner<'_> {
    fn is(self, name: &str) -> bool {
        match self {
            Self::Named(own) => own == name,
            _ => self.has_origin(origin_of(name)),
        }
    }

    fn has_origin(self, origin: EntryOrigin) -> bool {
        let (Self::Hashed(hash) | Self::Origin(hash) | Self::Unknown(hash)) = self else {
            return false;
        };
        EntryOrigin::from_hex(hash.as_bytes()) == Some(origin)
    }

    /// Builds the error for a change to this owner's object.
    pub fn conflict(self, object: &str) -> Failure {
        let reason = match self {
            Self::Named(name) => format!("it belongs to {name}"),
            Self::Hashed(_) => "it belongs to another owner".to_owned(),
            _ => "it was created from other files".to_owned(),
        };
        Failure::new(
            code::OWNER_DIFFERS,
            format!("these files do not own {object}"),
        )
        .with_reason(reason)
    }
}

pub fn origin_of(owner: &str) -> EntryOrigin {
    EntryOrigin::from_path(Path::new(owner))
}

/// The YAML document that declares an entry or grant.
pub struct Source {
    pub file: String,
    /// The prefix of new entry IDs if the files have no owner.
    pub origin: EntryOrigin,
    pub moved_from: Option<String>,
    pub moved_to: Option<String>,
    pub adopt: bool,
}

/// What declaring an existing object means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    Own,
    /// The files become its owner.
    Take,
    /// The files may update it, but do not become its owner.
    Borrow,
    /// The files have handed it over, and ignore it.
    Released,
    Refused,
}

#[derive(Default)]
pub struct Ownership {
    pub name: Option<String>,
    /// The hashed names of the paths. Unrelated directories may have them in common, so they never permit a deletion.
    pub origins: Vec<EntryOrigin>,
    /// The owners that any of the documents takes objects from.
    pub predecessors: Vec<String>,
    /// Kinds whose objects must all be in the files.
    pub exclusive: Vec<Kind>,
    /// Limits the entries that may be pruned.
    pub prune_scope: Option<Scope>,
}

impl Ownership {
    pub fn owns_all(&self, kind: Kind) -> bool {
        self.exclusive.contains(&kind)
    }

    pub fn origin(&self, source: &Source) -> EntryOrigin {
        self.name.as_deref().map_or(source.origin, origin_of)
    }

    pub fn owns(&self, owner: Owner<'_>) -> bool {
        self.name.as_ref().is_some_and(|name| owner.is(name))
    }

    /// Returns true if the files own the object or, having no owner, appear to have created it.
    pub fn is_source_of(&self, owner: Owner<'_>) -> bool {
        match self.name {
            Some(_) => self.owns(owner),
            None => self.origins.iter().any(|one| owner.has_origin(*one)),
        }
    }

    pub fn is_foreign(&self, kind: Kind, owner: Owner<'_>) -> bool {
        !self.owns(owner)
            && match owner {
                Owner::Named(_) | Owner::Hashed(_) => true,
                Owner::Origin(_) => self.name.is_some() && !self.owns_all(kind),
                Owner::Unknown(_) => false,
            }
    }

    pub fn claim(&self, kind: Kind, owner: Owner<'_>, source: &Source) -> Claim {
        let is_adopted = source.adopt && matches!(owner, Owner::Origin(_) | Owner::Unknown(_));
        // Adoption also records the owner of objects that these files created with release 0.4.
        if self.owns(owner) && !is_adopted {
            Claim::Own
        } else if source.moved_to.is_some() {
            Claim::Released
        } else if is_adopted || source.moved_from.as_ref().is_some_and(|one| owner.is(one)) {
            Claim::Take
        } else if self.is_foreign(kind, owner) {
            Claim::Refused
        } else {
            Claim::Borrow
        }
    }

    /// Returns true if an undeclared object that the files cannot prune may once have been in them.
    pub fn may_have_declared(&self, owner: Owner<'_>) -> bool {
        self.is_source_of(owner)
            || self.predecessors.iter().any(|one| owner.is(one))
            || (self.name.is_some() && matches!(owner, Owner::Unknown(_)))
    }
}
