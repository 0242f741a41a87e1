//! Tests of the gate's limits, without real connections.

use super::*;

fn address(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

#[test]
fn a_handshake_must_prove_its_address_when_a_few_have_begun() {
    let (mut state, now) = (State::default(), Instant::now());
    for _ in 0..UNPROVEN_PER_ADDRESS_MAX {
        assert_eq!(state.judge(address(1), false, now), Verdict::Admit);
    }
    assert_eq!(state.judge(address(1), false, now), Verdict::Retry);
    assert_eq!(state.judge(address(1), true, now), Verdict::Admit);
    for number in 2.. {
        if state.half_open.unproven == UNPROVEN_MAX {
            break;
        }
        assert_eq!(state.judge(address(number), false, now), Verdict::Admit);
    }
    assert_eq!(state.judge(address(200), false, now), Verdict::Retry);
    assert_eq!((state.door.retried, state.door.ignored), (2, 0));
}

#[test]
fn a_flood_of_first_packets_is_answered_only_so_often() {
    let (mut state, now) = (State::default(), Instant::now());
    for _ in 0..10_000 {
        state.judge(address(1), false, now);
    }
    assert_eq!(state.door.retried, RETRIED_PER_ADDRESS_MAX as u64);
    state.half_open.unproven = UNPROVEN_MAX;
    assert_eq!(state.judge(address(2), false, now), Verdict::Retry, "another address");
    assert_eq!(state.judge(address(1), false, now + Duration::from_secs(1)), Verdict::Retry);
}

#[test]
fn one_address_takes_its_places_and_no_others() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 1, 1));
    let now = Instant::now();
    let judge = |number, now| gate.state.lock().judge(address(number), true, now);
    for _ in 0..PROVEN_PER_ADDRESS_MAX {
        assert_eq!(judge(1, now), Verdict::Admit);
    }
    assert_eq!(judge(1, now), Verdict::Ignore);
    assert_eq!(judge(2, now), Verdict::Admit);
    assert_eq!(gate.door().half_open, PROVEN_PER_ADDRESS_MAX as u64 + 1);
    drop(HalfOpen { gate: Arc::clone(&gate), address: address(1), is_proven: true });
    assert_eq!(judge(1, now), Verdict::Admit);
}

#[test]
fn handshakes_that_end_at_once_are_limited_in_number_as_well() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 1, 1));
    let now = Instant::now();
    let begin = |number, now| {
        let verdict = gate.state.lock().judge(address(number), true, now);
        if verdict == Verdict::Admit {
            drop(HalfOpen { gate: Arc::clone(&gate), address: address(number), is_proven: true });
        }
        verdict
    };
    let admitted = (0..1000).filter(|_| begin(1, now) == Verdict::Admit).count();
    assert_eq!(admitted, BEGUN_PER_ADDRESS_MAX);
    assert_eq!(begin(2, now), Verdict::Admit);
    let later = now + Duration::from_secs(1);
    assert_eq!(begin(1, later), Verdict::Admit);
    assert_eq!(gate.state.lock().by_address.len(), 1, "idle addresses are forgotten");
}

#[test]
fn a_principal_has_its_places_and_gives_them_back() {
    let gate = Arc::new(Gate::new(PortKind::Peer, 3, 2));
    let enter = |principal: &str| gate.enter(principal.to_owned());
    let first = enter("a");
    let _second = enter("a");
    assert!(first.is_some() && enter("a").is_none());
    let _third = enter("b");
    assert!(_third.is_some() && enter("c").is_none(), "the total limit is reached");
    drop(first);
    assert!(enter("c").is_some() && gate.door().connections == 2);
    assert_eq!(gate.door().refused, 2);
}

#[test]
fn a_network_of_addresses_is_one_place() {
    let v6 = |text: &str| place_of(text.parse().unwrap());
    assert_eq!(v6("2001:db8::1"), v6("2001:db8::ffff:1"));
    assert_ne!(v6("2001:db8::1"), v6("2001:db8:0:1::1"));
    assert_eq!(v6("::ffff:192.0.2.1"), address(1));
}
