//! Finds all unknown keys of a file, so that they can be reported at once.
//!
//! The tree is deserialized repeatedly, each time with the last unknown key corrected or removed. Only unknown keys are
//! reported; other errors could be artifacts of the edits.

use std::path::Path;

use super::deserializer::{Fault, Step};
use super::tree::{Node, Value};
use super::{ConfigLocation, ReadTree, UnknownKey, closest_word};

/// Maximum number of keys to find. A file with more is probably meant for another program.
const KEYS_MAX: usize = 21;

/// Returns the unknown keys in the order of their lines. The list is empty if the first error is of another kind.
pub(super) fn find(mut tree: Node, path: &Path, read: ReadTree<'_>) -> Vec<UnknownKey> {
    let mut keys = Vec::new();
    while keys.len() < KEYS_MAX
        && let Err(error) = read(&tree)
        && let Some((field, valid_keys)) = &error.0.unknown
    {
        let suggestion = closest_word(field, valid_keys);
        let corrected_line = correct(&mut tree, &error.0, field, suggestion);
        keys.push(UnknownKey {
            location: ConfigLocation {
                path: path.to_owned(),
                line: corrected_line.or(error.0.line),
            },
            key: match error.0.key() {
                Some(table) => format!("{table}.{field}"),
                None => field.clone(),
            },
            suggestion: suggestion.map(str::to_owned),
            valid_keys: valid_keys.iter().map(ToString::to_string).collect(),
        });
        // Serde buffers internally tagged tables, so the path to a table nested in one is unknown.
        if corrected_line.is_none() {
            break;
        }
    }
    keys.sort_by_key(|key| key.location.line);
    keys
}

/// Renames the unknown key, or removes it if the suggested key is already present. Returns its line.
fn correct(tree: &mut Node, fault: &Fault, field: &str, suggestion: Option<&str>) -> Option<u64> {
    let Value::Table(entries) = &mut fault.path.iter().try_fold(tree, child)?.value else {
        return None;
    };
    let (key, value) = entries.remove(position(entries, field)?);
    if let Some(name) = suggestion.filter(|name| position(entries, name).is_none()) {
        entries.push((Node::new(key.line, Value::Text(name.to_owned())), value));
    }
    Some(key.line)
}

fn child<'a>(node: &'a mut Node, step: &Step) -> Option<&'a mut Node> {
    match (&mut node.value, step) {
        (Value::List(items), Step::Index(index)) => items.get_mut(*index),
        (Value::Table(entries), Step::Key(name)) => {
            let index = position(entries, name)?;
            entries.get_mut(index).map(|(_, value)| value)
        }
        _ => None,
    }
}

fn position(entries: &[(Node, Node)], name: &str) -> Option<usize> {
    let mut entries = entries.iter();
    entries.position(|(key, _)| key.as_text() == Some(name))
}
