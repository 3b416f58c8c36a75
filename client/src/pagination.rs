//! Fetches paginated lists. A list that ends early is never returned as if it were complete.
//!
//! The future is `Send` only if the closure owns what it captures, so code that the console calls needs `async move`.

use std::fmt;

use crate::failure::{Failure, invalid_response_error};

/// More pages than any cluster can fill. This stops a faulty server from keeping a command in an endless loop.
const PAGES_MAX: usize = 100_000;

/// The items of one page, and the token of the next page, which is empty after the last one.
pub type Page<T> = (Vec<T>, String);

/// The reason why a list is incomplete.
#[derive(Debug)]
pub enum Interruption {
    PageLimit,
    Failed(Failure),
}

impl fmt::Display for Interruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PageLimit => f.write_str("the page limit was reached"),
            Self::Failed(failure) => f.write_str(failure.reason()),
        }
    }
}

/// Fetches every page. `fetch_page` receives the page token.
pub async fn fetch_all<T>(
    fetch_page: impl AsyncFnMut(String) -> Result<Page<T>, Failure>,
) -> Result<Vec<T>, Failure> {
    match fetch_at_most(PAGES_MAX, fetch_page).await {
        (items, None) => Ok(items),
        (_, Some(Interruption::Failed(failure))) => Err(failure),
        (_, Some(Interruption::PageLimit)) => Err(invalid_response_error(format!(
            "the list has more than {PAGES_MAX} pages"
        ))),
    }
}

/// Fetches up to `pages_max` pages, for callers that can use a partial list.
pub async fn fetch_at_most<T>(
    pages_max: usize,
    mut fetch_page: impl AsyncFnMut(String) -> Result<Page<T>, Failure>,
) -> (Vec<T>, Option<Interruption>) {
    let (mut items, mut page_token) = (Vec::new(), String::new());
    for _ in 0..pages_max {
        let (page, next) = match fetch_page(page_token.clone()).await {
            Ok(page) => page,
            Err(failure) => return (items, Some(Interruption::Failed(failure))),
        };
        if !next.is_empty() && next == page_token {
            let failure = invalid_response_error("the server returned the same page twice");
            return (items, Some(Interruption::Failed(failure)));
        }
        items.extend(page);
        if next.is_empty() {
            return (items, None);
        }
        page_token = next;
    }
    (items, Some(Interruption::PageLimit))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// Serves the numbers below `end`, one per page.
    fn numbers(token: &str, end: usize) -> Page<usize> {
        let number = token.parse().unwrap_or(0);
        let next = (number + 1 < end).then(|| (number + 1).to_string());
        (vec![number], next.unwrap_or_default())
    }

    #[tokio::test]
    async fn a_list_that_ends_on_the_last_permitted_page_is_complete() {
        let fetch = |pages_max| fetch_at_most(pages_max, async |token| Ok(numbers(&token, 3)));
        let (items, interruption) = fetch(3).await;
        assert_eq!(items, [0, 1, 2]);
        assert!(interruption.is_none());
        let (items, interruption) = fetch(2).await;
        assert_eq!(items, [0, 1]);
        assert!(matches!(interruption, Some(Interruption::PageLimit)));
    }

    #[tokio::test]
    async fn a_failed_page_fails_the_list_or_marks_it_as_partial() {
        let fetch = async |token: String| match token.as_str() {
            "2" => Err(invalid_response_error("broken page")),
            token => Ok(numbers(token, 5)),
        };
        let failure = fetch_all(fetch).await.unwrap_err();
        assert!(failure.reason().contains("broken page"), "{failure}");
        let (items, interruption) = fetch_at_most(10, fetch).await;
        assert_eq!(items, [0, 1]);
        assert!(interruption.unwrap().to_string().contains("broken page"));
    }

    #[tokio::test]
    async fn an_endless_list_is_an_error() {
        let endless = fetch_all(async |token| Ok(numbers(&token, usize::MAX))).await;
        assert!(endless.is_err());
        let mut requests = 0;
        let stuck = fetch_all(async |_| {
            requests += 1;
            Ok((vec![()], "same".to_owned()))
        });
        assert!(stuck.await.is_err());
        assert_eq!(requests, 2);
    }
}
