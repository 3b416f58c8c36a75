//! Entry point of `mintmark`, the only binary that users install.

fn main() -> std::process::ExitCode {
    mintmark_cli::main()
}
