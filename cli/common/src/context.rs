//! The context of a command.

use std::ops::Deref;

use mintmark_client::connect::ConnectArgs;
use mintmark_client::context::ClientContext;
use mintmark_runtime::host::Host;

use crate::output::Output;

/// A [`ClientContext`] combined with an output. Dereferences to the inner context, since the client libraries do not
/// need the output.
#[derive(Clone)]
pub struct Context {
    pub client: ClientContext,
    pub output: Output,
}

impl Context {
    pub fn new(host: Host, output: Output, args: ConnectArgs) -> Self {
        let client = ClientContext { host, args };
        Self { client, output }
    }
}

impl Deref for Context {
    type Target = ClientContext;

    fn deref(&self) -> &ClientContext {
        &self.client
    }
}
