//! Describes a standby for its log and for `quicraft status`.

use super::peers::{ABSENT, Responses};
use crate::migration::MemberState;
use crate::proto::peer::StartResponse;
use crate::proto::standby::{StandbyReport, StandbyStage, StandbyStatus};
use crate::startup::takeover::memberships;
use crate::text;

pub(super) fn describe(
    state: &MemberState,
    own: &StandbyReport,
    others: &[&StandbyReport],
    responses: &Responses,
) -> StandbyStatus {
    let ids: Vec<u64> = others.iter().chain([&own]).map(|report| report.member).collect();
    let why_absent = |id: u64| {
        let why = responses.iter().find_map(|((member, _), response)| match response {
            StartResponse::Unavailable(why) if *member == id => Some(&**why),
            _ => None,
        });
        (name_of(state, id), text::sanitize_line(why.unwrap_or(ABSENT)))
    };
    let absent = own.peer_urls.keys().copied().filter(|id| !ids.contains(id));
    let position =
        format!("This member has last term {}, last index {}", own.last_term, own.last_index);
    StandbyStatus {
        standbys: ids.iter().map(|&id| name_of(state, id)).collect(),
        others: absent.map(why_absent).collect(),
        notes: advice(state, own, &ids).into_iter().chain([position]).collect(),
        is_forwarding: false,
    }
}

pub(super) fn log_line(status: &StandbyStatus) -> String {
    format!("members in standby: {}. {}", status.standbys.join(", "), status.notes.join(". "))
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
            "The takeover has started, and is waiting for a majority".to_owned(),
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
