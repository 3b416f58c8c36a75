//! Explains why a selector cannot match any process on this node, for example because it refers to a nonexistent path
//! or user.

use std::io::ErrorKind;
use std::path::Path;

use mintmark_runtime::accounts;
use mintmark_runtime::disk::Disk;

/// Magic number of native executables.
const PROGRAM_MAGIC: &[u8] = b"\x7fELF";
/// Maximum number of bytes read from a script's first line.
const SCRIPT_LINE_MAX: u64 = 256;

/// Combines all reasons into one message, so that the user can fix every problem at once.
pub fn join_reasons(reasons: impl Iterator<Item = String>) -> Option<String> {
    reasons.reduce(|text, next| {
        if text.ends_with('?') {
            format!("{text} Also, {next}")
        } else {
            format!("{text}, and {next}")
        }
    })
}

/// Explains why no local process can match the selector, as far as that can be determined.
pub fn no_local_match_reason(selector: &str, disk: &dyn Disk) -> Option<String> {
    let (name, value) = selector.strip_prefix("unix:")?.split_once(':')?;
    match name {
        "path" => path_mismatch_reason(value, disk),
        "user" => match accounts::user_by_name(value) {
            Ok(None) => Some(absent_name("user", "uid", value)),
            _ => None,
        },
        "group" => match accounts::group_id(value) {
            Ok(None) => Some(absent_name("group", "gid", value)),
            _ => None,
        },
        _ => None,
    }
}

fn absent_name(kind: &str, by_number: &str, name: &str) -> String {
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        format!("no {kind} is named {name}; did you mean unix:{by_number}:{name}?")
    } else {
        format!("{kind} {name} does not exist on this machine yet")
    }
}

/// Checks a path selector. The kernel reports the resolved path of the executable, never the path of a symlink or an
/// interpreted script.
fn path_mismatch_reason(text: &str, disk: &dyn Disk) -> Option<String> {
    let path = Path::new(text);
    let real = match path.canonicalize() {
        Ok(real) => real,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Some(format!("{text} does not exist on this machine yet"));
        }
        Err(_) => return None,
    };
    if real.is_dir() {
        return Some(format!("{text} is a directory"));
    }
    if let Some(interpreter) = interpreter(&real, disk) {
        return Some(format!(
            "{text} is a script, so its processes have the path of {interpreter}; to distinguish scripts, run \
             each as a separate user, or add hints to their entries"
        ));
    }
    if disk
        .read_from(&real, 0, SCRIPT_LINE_MAX)
        .is_ok_and(|start| !start.is_empty() && !start.starts_with(PROGRAM_MAGIC))
    {
        return Some(format!(
            "{text} is not an executable, so its processes have the path of the interpreter, such as python3; to \
             distinguish scripts, run each as a separate user"
        ));
    }
    let real = real.display();
    (real.to_string() != text)
        .then(|| format!("{text} is a symbolic link; did you mean unix:path:{real}?"))
}

/// Returns the interpreter in a script's shebang line.
fn interpreter(path: &Path, disk: &dyn Disk) -> Option<String> {
    let start = disk.read_from(path, 0, SCRIPT_LINE_MAX).ok()?;
    let line = start.strip_prefix(b"#!")?;
    let line = line.split(|byte| *byte == b'\n').next()?;
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_whitespace();
    let program = words.next()?;
    if program.ends_with("/env") {
        return words.find(|word| !word.starts_with('-')).map(str::to_owned);
    }
    let real = Path::new(program).canonicalize();
    Some(real.map_or_else(|_| program.to_owned(), |real| real.display().to_string()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use mintmark_runtime::disk::OsDisk;

    use super::*;

    #[test]
    fn all_reasons_are_told() {
        let joined = |selectors: &[&str]| {
            let mismatch_reasons = selectors
                .iter()
                .filter_map(|one| no_local_match_reason(one, &OsDisk));
            join_reasons(mismatch_reasons)
        };
        assert_eq!(joined(&["unix:user:root"]), None);
        assert_eq!(
            joined(&["unix:user:ghost", "unix:uid:1", "unix:path:/no/such"]).as_deref(),
            Some(
                "user ghost does not exist on this machine yet, and /no/such does not exist on this machine yet"
            )
        );
        let told = joined(&["unix:user:0", "unix:path:/no/such"]).unwrap();
        assert!(
            told.ends_with("unix:uid:0? Also, /no/such does not exist on this machine yet"),
            "{told}"
        );
    }

    #[test]
    fn only_selectors_that_no_local_process_can_match_get_a_warning() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let path = |name: &str| root.join(name).display().to_string();
        for (name, text) in [
            ("shop.py", "#!/usr/bin/env python3\n"),
            ("client.py", "import ssl\n"),
            ("shop", "\u{7f}ELF"),
        ] {
            let written = OsDisk.write_atomic(&root.join(name), text.as_bytes(), 0o755);
            written.unwrap();
        }
        symlink(root.join("shop"), root.join("link")).unwrap();
        for (selector, says) in [
            (
                format!("unix:path:{}", path("shpo")),
                "/shpo does not exist".to_owned(),
            ),
            (
                format!("unix:path:{}", path("shop.py")),
                "the path of python3".to_owned(),
            ),
            (
                format!("unix:path:{}", path("client.py")),
                "is not an executable".to_owned(),
            ),
            (
                format!("unix:path:{}", path("link")),
                format!("did you mean unix:path:{}?", path("shop")),
            ),
            (
                format!("unix:path:{}", root.display()),
                "is a directory".to_owned(),
            ),
            (
                "unix:user:ghost-of-nobody".to_owned(),
                "user ghost-of-nobody does not exist".to_owned(),
            ),
            (
                "unix:user:0".to_owned(),
                "did you mean unix:uid:0?".to_owned(),
            ),
            (
                "unix:group:0".to_owned(),
                "did you mean unix:gid:0?".to_owned(),
            ),
        ] {
            let told = no_local_match_reason(&selector, &OsDisk);
            let told = told.unwrap_or_else(|| panic!("{selector} passes"));
            assert!(told.contains(&says), "{told}");
        }
        let good = format!("unix:path:{}", path("shop"));
        for good in [&good, "unix:user:root", "unix:uid:4242", "k8s:ns:web"] {
            assert_eq!(no_local_match_reason(good, &OsDisk), None, "{good}");
        }
    }
}
