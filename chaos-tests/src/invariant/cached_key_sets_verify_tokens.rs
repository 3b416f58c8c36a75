//! Every key set that may still be cached contains the key of every unexpired token.
//!
//! A compromise, a new epoch and a wrong clock on all servers suspend the guarantee until service is restored.

use super::{Invariant, InvariantInput};

pub struct CachedKeySetsVerifyTokens;

impl Invariant for CachedKeySetsVerifyTokens {
    fn name(&self) -> &'static str {
        "cached key sets verify tokens"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let (verifier, now) = (&input.world.verifier, input.world.time.now());
        for (key_ids, cached_until) in &verifier.key_sets {
            for (key_id, expiry) in &verifier.tokens {
                if now < *cached_until && now < *expiry && !key_ids.contains(key_id) {
                    return Err(format!(
                        "a key set that is fresh until {cached_until} lacks the key of a token that is valid until {expiry}"
                    ));
                }
            }
        }
        Ok(())
    }
}
