//! Reads the XML responses of EC2, IAM and STS. The client limits their size, and the parser rejects DTDs.

use roxmltree::{Document, Node};

use crate::CloudError;

pub(super) fn parse<'a>(service: &str, body: &'a [u8]) -> Result<Document<'a>, CloudError> {
    let text = std::str::from_utf8(body).ok().map(str::trim_start);
    let document = text.and_then(|text| Document::parse(text).ok());
    document.ok_or_else(|| invalid(service, "malformed XML"))
}

pub(super) fn invalid(service: &str, problem: &str) -> CloudError {
    CloudError::Unavailable(format!("{service} returned an invalid response: {problem}"))
}

/// Follows a path of element names, ignoring namespaces.
pub(super) fn find<'a, 'i>(node: Node<'a, 'i>, path: &[&str]) -> Option<Node<'a, 'i>> {
    path.iter().try_fold(node, |node, name| {
        node.children().find(|one| one.tag_name().name() == *name)
    })
}

pub(super) fn text<'a>(node: Node<'a, '_>, path: &[&str]) -> Option<&'a str> {
    find(node, path)?.text()
}

/// Returns the elements of the list at `path`, which may be absent.
pub(super) fn list<'a, 'i>(node: Node<'a, 'i>, path: &[&str]) -> Vec<Node<'a, 'i>> {
    let children = find(node, path)
        .into_iter()
        .flat_map(|list| list.children());
    children.filter(Node::is_element).collect()
}
