//! Describes a standby for its log and for `quicraft status`.

use super::comparison::Verdict;
use super::peers::{ABSENT, Responses};
use crate::migration::MemberState;
use crate::proto::peer::StartResponse;
use crate::proto::standby::{NOT_SUCCESSOR, StandbyReport, StandbyStage, StandbyStatus};
use crate::startup::takeover::import::memberships;
use crate::text;

pub(super) fn describe(
    state: &MemberState,
    own: &StandbyReport,
    others: &[(&StandbyReport, Verdict)],
    responses: &Responses,
    obstacles: &[String],
    is_supervised: bool,
) -> StandbyStatus {
    let ids: Vec<u64> = others.iter().map(|it| it.0.member).chain([own.member]).collect();
    let why_absent = |id: u64| {
        let why = responses.iter().find_map(|((member, _), response)| match response {
            StartResponse::Unavailable(why) if *member == id => Some(&**why),
            _ => None,
        });
        (name_of(state, id), text::sanitize_line(why.unwrap_or(ABSENT)))
    };
    let absent = own.peer_urls.keys().copied().filter(|id| !ids.contains(id));
    let own_name = name_of(state, own.member);
    let position =
        format!("{own_name} has last term {}, last index {}", own.last_term, own.last_index);
    let mut notes = advice(state, own, &ids).to_vec();
    if is_supervised && own.stage == StandbyStage::Unfenced {
        notes = vec![
            "The supervisor has stopped etcd, and starts it again unless the members agree".into(),
        ];
    } else if !obstacles.is_empty() && own.stage == StandbyStage::Unfenced {
        // The next step is not another restart.
        notes.pop();
    }
    notes.extend(obstacles.iter().map(|why| format!("{own_name} is not ready: {why}")));
    let pending = others.iter().filter(|it| it.1 == Verdict::Pending);
    notes.extend(pending.map(|(other, _)| {
        let name = name_of(state, other.member);
        format!("Waiting for {name} to connect to {own_name}'s peer URL and compare its data")
    }));
    notes.push(position);
    StandbyStatus {
        standbys: ids.iter().map(|&id| name_of(state, id)).collect(),
        others: absent.map(why_absent).collect(),
        notes,
        is_forwarding: false,
    }
}

/// Describes the members whose data conflicts with this member's.
pub(super) fn conflicts(
    state: &MemberState,
    others: &[(&StandbyReport, Verdict)],
    responses: &Responses,
) -> Vec<String> {
    let different = others.iter().filter(|it| matches!(it.1, Verdict::Different(_)));
    let different = different.map(|(other, _)| {
        format!(
            "the data of {} differs from that of {}. Start etcd again and replace the corrupt \
             member, or stop that member and start all others with Quicraft",
            name_of(state, state.member_id),
            name_of(state, other.member)
        )
    });
    let foreign = responses
        .iter()
        .find(|(_, it)| matches!(it, StartResponse::Unavailable(why) if why == NOT_SUCCESSOR));
    let foreign = foreign.map(|((id, _), _)| {
        let other = name_of(state, *id);
        let own = name_of(state, state.member_id);
        format!(
            "{other} runs a Quicraft cluster that {own} cannot join with its data. If {other} was \
             wiped, or was left out of a return to etcd, stop {other}. Only if the cluster of \
             {other} has a quorum and the current data, run `etcdctl member remove` and `etcdctl \
             member add` for {own}, and start {own} with an empty data directory"
        )
    });
    different.chain(foreign).collect()
}

pub(super) fn log_line(status: &StandbyStatus) -> String {
    let failing = status.others.iter().filter(|(_, why)| why != ABSENT);
    let mut notes = status.notes.clone();
    notes.extend(failing.map(|(name, why)| format!("{name}: {why}")));
    format!("members in standby: {}. {}", status.standbys.join(", "), notes.join(". "))
}

/// The state of the cluster, and the operator's next step.
fn advice(state: &MemberState, own: &StandbyReport, standbys: &[u64]) -> [String; 2] {
    let voters = own.voter_sets.last().expect("a report has the committed voters");
    let etcd = if 2 * standbys.iter().filter(|id| voters.contains(id)).count() < voters.len() {
        "etcd tolerates one failure fewer for each voter in standby"
    } else {
        "etcd has no quorum"
    };
    match own.stage {
        StandbyStage::Unfenced => [
            etcd.to_owned(),
            format!(
                "Quicraft takes over when {} of the {} voters are in standby: restart the next \
                 member with Quicraft, or start etcd here again to roll back",
                voters.len() / 2 + 1,
                voters.len()
            ),
        ],
        StandbyStage::Fenced => [
            "The takeover has started, and is waiting for a majority of votes".to_owned(),
            "Start the other members with Quicraft".to_owned(),
        ],
        StandbyStage::Voted(id) => [
            format!("The takeover has started, and is waiting for {}", name_of(state, id)),
            "That member and a majority of the voters must run Quicraft".to_owned(),
        ],
    }
}

fn name_of(state: &MemberState, id: u64) -> String {
    let member = memberships(state).flatten().find(|it| it.id == id && !it.name.is_empty());
    member.map_or_else(|| format!("{id:x}"), |it| text::sanitize_fragment(&it.name))
}
