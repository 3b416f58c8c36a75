//! The console's menu.

use maud::{Markup, html};

/// The path, label and icon of a menu item. An icon is SVG path data on a 16 × 16 grid.
type Item = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const MENU: [(&str, &[Item]); 4] = [
    ("", &[
        ("./", "Overview", "M2 2h5v6H2zM9 2h5v3H9zM9 8h5v6H9zM2 11h5v3H2z"),
    ]),
    ("Workloads", &[
        ("agents", "Agents", "M4 4h8v8H4zM6 1.5V4M10 1.5V4M6 12v2.5M10 12v2.5M1.5 6H4M1.5 10H4M12 6h2.5M12 10h2.5"),
        ("identities", "Entries", "M1.5 3h13v10h-13zM4 6h3v4H4zM9.5 6.5H12M9.5 9.5H12"),
        ("why", "Explain", "M7 2a5 5 0 1 0 0 10A5 5 0 0 0 7 2zM10.5 10.5 14 14"),
        ("expiring", "Expirations", "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 5v3l2 2"),
    ]),
    (CLUSTER, &[
        ("servers", "Servers", "M2 2h12v5H2zM2 9h12v5H2zM4.5 4.5h1M4.5 11.5h1"),
        ("authorities", "Authorities", "M5 8a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM7.2 8.8 13.5 2.5M11.5 4.5l2 2"),
        ("federations", "Federations", "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM2 8h12M8 2c-3 3-3 9 0 12 3-3 3-9 0-12"),
        ("doctor", "Health checks", "M1.5 8h3l2-5 3 10 2-5h3"),
    ]),
    ("Governance", &[
        ("approvals", "Approvals", "M8 1.5 2.5 3.5v4c0 3.5 2.5 6 5.5 7 3-1 5.5-3.5 5.5-7v-4zM5.5 8l2 2 3-4"),
        ("changes", "Audit log", "M3 1.5h10v13H3zM5.5 5h5M5.5 8h5M5.5 11h3"),
    ]),
];

/// The group whose pages need cluster-wide access.
const CLUSTER: &str = "Cluster";

pub fn render_menu(current: &str, is_scoped: bool) -> Markup {
    let groups = MENU
        .into_iter()
        .filter(|(group, _)| !(is_scoped && *group == CLUSTER));
    html! {
        nav aria-label="Main" {
            @for (group, items) in groups {
                @if !group.is_empty() { small { (group) } }
                @for (path, label, icon) in items {
                    a href=(path) aria-current=[(*path == current).then_some("page")] {
                        svg viewBox="0 0 16 16" aria-hidden="true" { path d=(icon) {} }
                        (label)
                    }
                }
            }
        }
    }
}

/// Links a detail page to the list that it belongs to.
pub fn render_breadcrumb(section: &str) -> Markup {
    let items = MENU.into_iter().flat_map(|(_, items)| items);
    html! {
        @for (path, label, _) in items.filter(|item| item.0 == section) {
            nav.breadcrumb aria-label="Breadcrumb" { a href=(path) { (label) } }
        }
    }
}
