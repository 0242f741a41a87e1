//! Tests of the gate's limits, without real connections.

use super::*;

fn address(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

#[test]
fn address_validation_is_required_once_a_few_handshakes_are_open() {
    let mut state = State::default();
    let now = Instant::now();
    for _ in 0..UNVALIDATED_PER_ADDRESS_MAX {
        assert_eq!(state.decide(address(1), false, now), Verdict::Admit);
    }
    assert_eq!(state.decide(address(1), false, now), Verdict::Retry);
    assert_eq!(state.decide(address(1), true, now), Verdict::Admit);
    for number in 2.. {
        if state.half_open.unvalidated == UNVALIDATED_MAX {
            break;
        }
        assert_eq!(state.decide(address(number), false, now), Verdict::Admit);
    }
    assert_eq!(state.decide(address(200), false, now), Verdict::Retry);
    assert_eq!((state.stats.retried, state.stats.ignored), (2, 0));
}

#[test]
fn retry_packets_are_rate_limited() {
    let mut state = State::default();
    let now = Instant::now();
    for _ in 0..10_000 {
        state.decide(address(1), false, now);
    }
    assert_eq!(state.stats.retried, RETRIED_PER_ADDRESS_MAX as u64);
    state.half_open.unvalidated = UNVALIDATED_MAX;
    assert_eq!(state.decide(address(2), false, now), Verdict::Retry, "another address");
    assert_eq!(state.decide(address(1), false, now + Duration::from_secs(1)), Verdict::Retry);
}

#[test]
fn one_address_cannot_exhaust_the_handshake_limit() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 1, 1));
    let now = Instant::now();
    let decide = |number, now| gate.state.lock().decide(address(number), true, now);
    for _ in 0..VALIDATED_PER_ADDRESS_MAX {
        assert_eq!(decide(1, now), Verdict::Admit);
    }
    assert_eq!(decide(1, now), Verdict::Ignore);
    assert_eq!(decide(2, now), Verdict::Admit);
    assert_eq!(gate.stats().half_open, VALIDATED_PER_ADDRESS_MAX as u64 + 1);
    drop(HalfOpen { gate: Arc::clone(&gate), address: address(1), is_validated: true });
    assert_eq!(decide(1, now), Verdict::Admit);
}

#[test]
fn short_lived_handshakes_are_rate_limited() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 1, 1));
    let now = Instant::now();
    let start = |number, now| {
        let verdict = gate.state.lock().decide(address(number), true, now);
        if verdict == Verdict::Admit {
            drop(HalfOpen {
                gate: Arc::clone(&gate),
                address: address(number),
                is_validated: true,
            });
        }
        verdict
    };
    let admitted = (0..1000).filter(|_| start(1, now) == Verdict::Admit).count();
    assert_eq!(admitted, STARTED_PER_ADDRESS_MAX);
    assert_eq!(start(2, now), Verdict::Admit);
    let later = now + Duration::from_secs(1);
    assert_eq!(start(1, later), Verdict::Admit);
    assert_eq!(gate.state.lock().by_address.len(), 1, "idle addresses are forgotten");
}

#[test]
fn connection_permits_are_limited_per_principal_and_released_on_drop() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 3, 2));
    let enter = |principal: &str| gate.acquire(principal.to_owned());
    let first = enter("a");
    let _second = enter("a");
    assert!(first.is_some() && enter("a").is_none());
    let _third = enter("b");
    assert!(_third.is_some() && enter("c").is_none(), "the total limit is reached");
    drop(first);
    assert!(enter("c").is_some() && gate.stats().connections == 2);
    assert_eq!(gate.stats().refused, 2);
}

#[test]
fn an_ipv6_prefix_counts_as_one_address() {
    let v6 = |text: &str| address_group(text.parse().unwrap());
    assert_eq!(v6("2001:db8::1"), v6("2001:db8::ffff:1"));
    assert_ne!(v6("2001:db8::1"), v6("2001:db8:0:1::1"));
    assert_eq!(v6("::ffff:192.0.2.1"), address(1));
}
