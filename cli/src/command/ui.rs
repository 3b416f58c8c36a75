//! `mintmark ui`: serves the web console on a loopback port.

use clap::Args;
use mintmark_cli_common::browser;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_console::{OperatorConnection, PageLink, UiAuthenticator, console_router};
use mintmark_proto::code;
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::Address;
use mintmark_runtime::task::Tasks;

#[derive(Debug, Args)]
#[command(after_help = "\
The console shows the cluster's health, CA rotation, agents, entries, identities and audit log. It is
read-only, uses your own permissions, and runs until this command exits.

The URL works only on this machine. For remote access, forward the port with `ssh -L 8500:127.0.0.1:8500 HOST`,
run `mintmark ui --port 8500` on that host, and open the URL locally.

Examples:
  mintmark ui
  mintmark ui 'agents?state=offline'
  mintmark ui --context prod
  mintmark ui --no-browser --port 8500")]
pub struct UiArgs {
    /// Page to open, as shown after "Share this page" (default: the overview).
    page: Option<PageLink>,
    /// Local port to listen on (default: any free port).
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true
    )]
    port: u16,
    /// Print the URL instead of opening a browser.
    #[arg(long)]
    no_browser: bool,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

/// Runs `mintmark ui` until it is interrupted.
pub async fn run(args: UiArgs, context: &Context) -> Result<(), Failure> {
    let connection = OperatorConnection::new(context.clone(), args.consistency.consistency);
    // Report connection errors in the terminal rather than in the browser.
    connection.open().await?;
    let failed = |cause: &dyn std::error::Error| {
        let what = format!("cannot listen on port {}", args.port);
        Failure::new(code::UI_CANNOT_LISTEN, what).with_cause(cause)
    };
    let address = Address::new("127.0.0.1", args.port).map_err(|e| failed(&e))?;
    let listener = context.host.network.listen(&address).await;
    let listener = listener.map_err(|e| failed(&e))?;
    let access = UiAuthenticator::new(&*context.host.entropy);
    let origin = format!("http://{}", listener.local_address());
    let url = format!("{origin}{}", access.login_link());
    context
        .output
        .print_record(&record! { "address": url => label("open") })?;
    let opened =
        !args.no_browser && browser::open(&format!("{origin}{}", access.one_time_login_link()));
    print_note(if opened {
        "Opening the console in your browser. Press Ctrl-C to stop it."
    } else {
        "Open this URL in a browser on this machine. Press Ctrl-C to stop the console."
    });
    let server = HttpServer::new(console_router(
        access,
        connection,
        args.page.unwrap_or_default(),
    ));
    let (tasks, (_running, watch)) = (Tasks::new(), drain());
    server.serve(listener, &tasks, watch).await;
    Ok(())
}
