//! The helper program through which servers use a PKCS#11 token. See the library for its protocol.
//!
//! The helper opens a read-only session, so it cannot create, modify or delete keys.

mod failure;
mod operations;
mod token;

use std::io::{self, Read as _, Write as _};
use std::process::ExitCode;

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use mintmark_pkcs11::{
    Cause, Failure, Login, MESSAGE_BYTES_MAX, Output, Request, Response, SERVE_ARGUMENT,
};

const USAGE: &str = "mintmark-pkcs11 is started by the Mintmark server to use a PKCS#11 token.
See `mintmark help guides/key-services`.

Usage: mintmark-pkcs11 --version";
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let argument = std::env::args_os().nth(1).unwrap_or_default();
    let done = match argument.to_str() {
        Some(SERVE_ARGUMENT) => serve(),
        Some("--version" | "-V") => {
            writeln!(
                io::stdout(),
                "mintmark-pkcs11 {}",
                env!("CARGO_PKG_VERSION")
            )
        }
        Some("--help" | "-h") => writeln!(io::stdout(), "{USAGE}"),
        _ => {
            let _ = writeln!(io::stderr(), "{USAGE}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    done.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn serve() -> io::Result<()> {
    // Keep the PIN out of core dumps, and hide it from this user's other processes.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_dumpable(false);
    let request: Request = serde_json::from_reader(io::stdin().take(MESSAGE_BYTES_MAX as u64))?;
    let mut login = Login::NotAttempted;
    let result = run(request, &mut login);
    let mut output = io::stdout();
    output.write_all(Response { login, result }.encode().as_bytes())?;
    output.flush()
}

fn run(request: Request, login: &mut Login) -> Result<Output, Failure> {
    let module = Pkcs11::new(&request.module).map_err(|error| {
        let cause = std::error::Error::source(&error).unwrap_or(&error);
        let detail = format!("cannot load {}: {cause}", request.module.display());
        Failure(Cause::Misconfigured, detail)
    })?;
    let arguments = CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK);
    module.initialize(arguments).map_err(failure::classify)?;
    let result = token::log_in(&module, &request, login)
        .and_then(|session| operations::run(&session, &request.key, request.operation));
    // Network HSMs release their connection here.
    let _ = module.finalize();
    result
}
