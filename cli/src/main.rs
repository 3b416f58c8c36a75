//! `mintmark`, the one binary people install.

fn main() -> std::process::ExitCode {
    mintmark_cli::main()
}
