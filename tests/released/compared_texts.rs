//! The messages that nodes and clients recognize by their text, also between versions.

use quicraft::proto::client::Refusal;
use quicraft::proto::inspect::NO_HTTP_PORT;
use quicraft::proto::restore::{OriginOffer, RestoreOrigin};
use quicraft::proto::standby::{ALREADY_BOUND, NOT_SUCCESSOR};

#[test]
fn the_texts_that_are_part_of_the_protocol_are_unchanged() {
    assert_eq!(ALREADY_BOUND, "this member has already joined with other data");
    assert_eq!(NOT_SUCCESSOR, "has not taken over this etcd cluster");
    assert_eq!(
        NO_HTTP_PORT,
        "the HTTP port of this node is disabled: set http_listen in its node.toml"
    );

    let reason = "a CORRUPT alarm is raised: see `quicraft manual alerts/Corruption.md`";
    assert_eq!(Refusal::corrupt_alarm(), Refusal::Invalid { reason: reason.to_owned() });

    let origin = RestoreOrigin::from_bytes(*b"01234567abcdefRS").unwrap();
    let offer = OriginOffer { origin, rank: 255 };
    let reason = "continue with restore 53526665646362613736353433323130/ff";
    assert_eq!(offer.encode(), reason);
    assert_eq!(OriginOffer::decode(reason.as_bytes()), Some(offer));
}
