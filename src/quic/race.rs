//! Runs staggered connection attempts concurrently (Happy Eyeballs, RFC 8305, 5).

use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

/// The delay between starting two attempts, unless the earlier one fails first (RFC 8305, 8).
const STAGGER: Duration = Duration::from_millis(250);

/// Starts a staggered attempt for each candidate. Returns the first success, and cancels the other
/// attempts.
///
/// # Errors
/// The errors of all attempts, in the order of the candidates.
pub fn race<'a, P, T, E, F>(
    candidates: &'a [P],
    attempt: impl Fn(&'a P) -> F + Copy + Send + Sync + 'a,
) -> Pin<Box<dyn Future<Output = Result<T, Vec<E>>> + Send + 'a>>
where
    P: Sync,
    T: Send + 'a,
    E: Send + 'a,
    F: Future<Output = Result<T, E>> + Send + 'a,
{
    Box::pin(async move {
        let Some((first, later)) = candidates.split_first() else { return Err(Vec::new()) };
        let has_failed = Notify::new();
        let mut own = pin!(async { attempt(first).await.inspect_err(|_| has_failed.notify_one()) });
        let mut others = pin!(async {
            if !later.is_empty() {
                // Start the next attempt after the delay, or as soon as this one fails.
                let _ = timeout(STAGGER, has_failed.notified()).await;
            }
            race(later, attempt).await
        });
        let (own, others) = tokio::select! {
            won = &mut own => match won {
                Ok(won) => return Ok(won),
                Err(error) => (error, others.await),
            },
            won = &mut others => match won {
                Ok(won) => return Ok(won),
                Err(errors) => match own.await {
                    Ok(won) => return Ok(won),
                    Err(error) => (error, Err(errors)),
                },
            },
        };
        others.map_err(|errors| std::iter::once(own).chain(errors).collect())
    })
}
