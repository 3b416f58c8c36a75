//! Diagnoses a rejected token from its claims.
//!
//! The claims are not verified, so they are used only to give the node's operator troubleshooting hints.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::clock::Timestamp;
use serde::Deserialize;

#[derive(Deserialize)]
struct Claims {
    #[serde(default)]
    exp: i64,
    #[serde(default)]
    aud: Audience,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Some(Vec<String>),
}

impl Default for Audience {
    fn default() -> Self {
        Self::Some(Vec::new())
    }
}

/// Returns the likely reason why the cluster rejected a token, and how to fix it.
pub(super) fn explain_refused_token(
    token: &str,
    expected_audiences: &[String],
    now: Timestamp,
) -> String {
    let payload = token.split('.').nth(1);
    let payload = payload.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
    let claims = payload.and_then(|json| serde_json::from_slice::<Claims>(&json).ok());
    let Some(claims) = claims else {
        return "it is not a service account token: mount one as described in `mintmark help node-attestation`"
            .to_owned();
    };
    let audiences = match claims.aud {
        Audience::One(one) => vec![one],
        Audience::Some(all) => all,
    };
    if claims.exp > 0 && Timestamp::from_unix_secs(claims.exp) <= now {
        return "it has expired: the agent must read the file that the kubelet renews, not a copy"
            .to_owned();
    }
    if !audiences.iter().any(|one| expected_audiences.contains(one)) {
        let expected_audiences = expected_audiences.join(", ");
        return format!(
            "it has the wrong audience: mount a token with the audience {expected_audiences}"
        );
    }
    "it is from another cluster, or its pod or service account was deleted: compare the agent's `cluster` with the \
     server's configuration"
        .to_owned()
}
