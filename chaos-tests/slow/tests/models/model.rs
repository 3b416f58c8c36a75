//! Small abstract clusters, explored to the end.
//!
//! Models three of the product's protocols with `stateright`, each small enough to visit every
//! reachable state: the authority lifecycle, commit before signature, and the join token. A model
//! is a pure function of its bounds and its injected defect. Each property has a `ProtocolBug`
//! variant that violates it, because a check that has never failed proves nothing.
//!
//! `main.rs` runs the models and records their state counts, and the simulator runs real
//! code under real schedules. Each model names the product code that it mirrors, and calls the
//! product's pure functions where they fit.
//!
//! `stateright`'s own `eventually` misses counter-examples that pass through a state twice, so that
//! liveness is written as an `always` property here: from every reachable state, when nothing more
//! goes wrong, the good thing happens within a bounded number of steps.

pub mod authority;
pub mod issuance;
pub mod join_token;
