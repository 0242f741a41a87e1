//! Limits the records of denied and failed requests, per sender and in total, in fixed windows.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::proto::audit::Actor;

/// The requests of the current window.
#[derive(Default)]
pub(super) struct RateLimit {
    /// When the window began; `None` before its first request.
    started: Option<Instant>,
    /// At most [`SENDERS_MAX`] senders, followed by an anonymous entry for all others.
    senders: Vec<Sender>,
    recorded: u64,
}

struct Sender {
    /// The actor of the sender's first request.
    actor: Actor,
    recorded: u64,
    suppressed: u64,
}

impl RateLimit {
    /// Counts a request, and returns whether it gets a record of its own.
    pub(super) fn admit(&mut self, actor: &Actor) -> bool {
        // A window with suppressed requests lasts until they are reported.
        if self.started.is_some_and(|it| it.elapsed() >= WINDOW) && self.report_at().is_none() {
            self.end_window();
        }
        self.started.get_or_insert_with(Instant::now);
        let known = self.senders.iter().position(|it| is_same_sender(&it.actor, actor));
        let index = known.unwrap_or(self.senders.len().min(SENDERS_MAX));
        if index == self.senders.len() {
            let actor = if index < SENDERS_MAX { actor.clone() } else { Actor::default() };
            self.senders.push(Sender { actor, recorded: 0, suppressed: 0 });
        }
        let sender = &mut self.senders[index];
        let is_admitted = sender.recorded < SENDER_RECORDS_MAX && self.recorded < RECORDS_MAX;
        sender.recorded += u64::from(is_admitted);
        sender.suppressed += u64::from(!is_admitted);
        self.recorded += u64::from(is_admitted);
        is_admitted
    }

    /// The end of the window, if a request was suppressed in it.
    pub(super) fn report_at(&self) -> Option<Instant> {
        let has_suppressed = self.senders.iter().any(|sender| sender.suppressed > 0);
        self.started.filter(|_| has_suppressed).map(|started| started + WINDOW)
    }

    /// Starts a new window, and returns the number of suppressed requests per sender.
    pub(super) fn end_window(&mut self) -> Vec<(Actor, u64)> {
        let senders = std::mem::take(self).senders.into_iter();
        senders.filter(|it| it.suppressed > 0).map(|it| (it.actor, it.suppressed)).collect()
    }
}

/// Whether two requests have the same identity and IP address. Reconnecting changes only the port.
fn is_same_sender(a: &Actor, b: &Actor) -> bool {
    let ip = |actor: &Actor| Some(actor.address.as_ref()?.parse::<SocketAddr>().ok()?.ip());
    a.client == b.client && a.user == b.user && ip(a) == ip(b)
}

const WINDOW: Duration = Duration::from_secs(10);
const SENDER_RECORDS_MAX: u64 = 10;
const RECORDS_MAX: u64 = 50;
const SENDERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn actor(client: &str, port: u16) -> Actor {
        let address = Some(format!("127.0.0.1:{port}"));
        Actor { client: Some(client.to_owned()), address, ..Actor::default() }
    }

    #[test]
    fn a_flood_is_counted_and_does_not_hide_other_senders() {
        let mut limit = RateLimit::default();
        assert_eq!((1..=1000).filter(|&port| limit.admit(&actor("ann", port))).count(), 10);
        assert!(limit.admit(&actor("bob", 1)));
        assert_eq!(limit.end_window(), [(actor("ann", 1), 990)]);
        assert!(limit.admit(&actor("ann", 1)) && limit.report_at().is_none());
    }

    #[test]
    fn any_number_of_senders_causes_a_bounded_number_of_records() {
        let mut limit = RateLimit::default();
        let senders = (0..10_000).map(|number| actor(&format!("c{}", number / 20), 1));
        let recorded = senders.filter(|actor| limit.admit(actor)).count() as u64;
        let counts = limit.end_window();
        assert_eq!((recorded, counts.len()), (RECORDS_MAX, SENDERS_MAX + 1));
        assert_eq!(recorded + counts.iter().map(|(_, count)| count).sum::<u64>(), 10_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_window_without_suppressed_requests_ends_automatically() {
        let mut limit = RateLimit::default();
        for _ in 0..100 {
            assert!(limit.admit(&actor("ann", 1)));
            tokio::time::advance(WINDOW / 5).await;
        }
    }
}
