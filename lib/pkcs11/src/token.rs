//! Finds a token and logs in, but never uses the token's last remaining PIN attempt.

use cryptoki::context::Pkcs11;
use cryptoki::error::{Error, RvError};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use mintmark_pkcs11::{Cause, Failure, Login, Request};

use crate::failure::classify;

/// Returns a read-only session, and records the outcome of the PIN check in `login`.
pub fn log_in(module: &Pkcs11, request: &Request, login: &mut Login) -> Result<Session, Failure> {
    let (slot, token) = find(module, &request.token)?;
    let refuse = |detail: &str| Err(Failure(Cause::WrongCredentials, detail.to_owned()));
    if token.user_pin_locked() {
        return refuse("the token's PIN is locked, and its security officer must reset it");
    }
    if token.user_pin_final_try() {
        return refuse(
            "the PIN was not tried, because one more failure would lock it; log in once with the vendor's tool",
        );
    }
    if request.is_after_interruption && token.user_pin_count_low() {
        *login = Login::Rejected;
        return refuse("an earlier login was interrupted, and the token reports a failed attempt");
    }
    let session = module.open_ro_session(slot).map_err(classify)?;
    let pin = AuthPin::from(request.pin.as_str());
    match session.login(UserType::User, Some(&pin)) {
        Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => {
            *login = Login::Accepted;
            Ok(session)
        }
        Err(error) => {
            let failure = classify(error);
            *login = match failure.0 {
                Cause::WrongCredentials => Login::Rejected,
                _ => Login::Unknown,
            };
            Err(failure)
        }
    }
}

/// Finds a token by its label, because slot numbers change.
fn find(module: &Pkcs11, label: &str) -> Result<(Slot, TokenInfo), Failure> {
    let slots = module.get_slots_with_token().map_err(classify)?;
    let tokens = slots.into_iter().filter_map(|slot| {
        let token = module.get_token_info(slot).ok()?;
        token.token_initialized().then_some((slot, token))
    });
    let (mut matching, others): (Vec<_>, Vec<_>) =
        tokens.partition(|(_, token)| token.label() == label);
    match matching.pop() {
        Some(found) if matching.is_empty() => Ok(found),
        Some(_) => {
            let detail = "several tokens have this label".to_owned();
            Err(Failure(Cause::Misconfigured, detail))
        }
        // An unplugged or unreachable HSM looks the same as a mistyped label.
        None => {
            let labels: Vec<_> = others.iter().map(|(_, token)| token.label()).collect();
            let detail = format!("no token has this label; the module lists {labels:?}");
            Err(Failure(Cause::Unavailable, detail))
        }
    }
}
