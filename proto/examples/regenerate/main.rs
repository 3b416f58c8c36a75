//! `cargo run -p mintmark-proto --example regenerate`: regenerates `src/gen` from `proto/`, and
//! `docs/errors.md` from the table of error codes. Tests check that the committed files match.

mod error_page;
mod generate;
mod services;

use std::path::Path;

#[allow(
    clippy::disallowed_methods,
    reason = "a developer's tool that runs outside of any host"
)]
fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    std::fs::write(crate_dir.join("../docs/errors.md"), error_page::render())?;
    let out = crate_dir.join("src/gen");
    std::fs::create_dir_all(&out)?;
    for stale in generate::files_under(&out)? {
        std::fs::remove_file(out.join(stale))?;
    }
    generate::generate(crate_dir, &out)
}
