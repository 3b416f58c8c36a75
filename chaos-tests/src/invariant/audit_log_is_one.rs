//! P7: every server gives the same leaves; they are numbered without gaps, and hash up to every root that a
//! server's state or a signed checkpoint ever had.

use std::collections::BTreeMap;

use mintmark_tlog::{Frontier, leaf_hash};

use super::{Invariant, InvariantInput, Scope};

/// The property, and the roots that were seen, by the number of leaves below.
#[derive(Default)]
pub struct AuditLogIsOne {
    roots: BTreeMap<u64, Vec<u8>>,
}

impl AuditLogIsOne {
    fn saw(&mut self, size: u64, root: &[u8]) -> Result<(), String> {
        let known = self.roots.entry(size).or_insert_with(|| root.to_vec());
        if known != root {
            return Err(format!("two roots were seen over {size} leaves"));
        }
        Ok(())
    }
}

impl Invariant for AuditLogIsOne {
    fn scope(&self) -> Scope {
        Scope::Epoch
    }

    fn name(&self) -> &'static str {
        "the audit log is one"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        for (_, view) in input.servers.changed() {
            self.saw(view.audit_size, &view.audit_root)?;
            if let Some((size, root)) = &view.checkpoint {
                self.saw(*size, root)?;
            }
        }
        Ok(())
    }

    fn at_end(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let logs = &input.world.oracle.leaves;
        let shortest = logs.values().map(Vec::len).min().unwrap_or(0);
        let mut all = logs.iter();
        let Some((first, longest)) = all.next() else {
            return Err("nobody gave the log".to_owned());
        };
        for (name, leaves) in all {
            if leaves[..shortest] != longest[..shortest] {
                return Err(format!("{first} and {name} give different leaves"));
            }
        }
        for (name, leaves) in logs {
            let mut tree = Frontier::default();
            let mut compared = 0;
            for (index, leaf) in leaves.iter().enumerate() {
                let decoded = crate::oracle::decode_leaf(leaf);
                if decoded.index != index as u64 {
                    return Err(format!("{name} gives leaf {} at {index}", decoded.index));
                }
                tree.push(leaf_hash(leaf));
                let Some(root) = self.roots.get(&(index as u64 + 1)) else {
                    continue;
                };
                compared += 1;
                if tree.root().as_slice() != root {
                    let size = tree.size();
                    return Err(format!(
                        "{size} leaves of {name} do not hash up to the root"
                    ));
                }
            }
            if compared == 0 {
                return Err(format!("no root was ever seen of what {name} gives"));
            }
        }
        Ok(())
    }
}
