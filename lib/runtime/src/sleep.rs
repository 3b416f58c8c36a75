//! Sleeping with an optional deadline, as needed in a `select!` branch.

use std::time::Duration;

use tokio::time::Instant;

/// Sleeps for the duration, or forever if there is none.
pub async fn sleep_or_forever(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

/// Sleeps until the instant, or forever if there is none.
pub async fn sleep_until_or_forever(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
