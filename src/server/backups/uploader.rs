//! Chooses the member that archives entries and takes the full backups.
//!
//! All nodes rank the members in the same way, by what each reports about itself. Nodes that cannot
//! reach each other may both choose themselves, which only duplicates uploads. The best-ranked
//! running member always chooses itself, so there is at least one uploader.

use crate::health::BackupReports;
use crate::proto::client::RoleName;

/// A member's suitability as the uploader. The lowest value wins, so the fields are in order of
/// importance, and `false` is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    cannot_use_target: bool,
    is_unresponsive: bool,
    /// Whether the member has purged the next entry to archive.
    pub(super) lacks_entries: bool,
    has_failed_backup: bool,
    is_leader: bool,
    /// Keeps the role with the current uploader when an equally suitable member returns.
    is_standby: bool,
    pub(super) id: u64,
}

/// Returns the rank of the most suitable member.
pub(super) fn choose(reports: &BackupReports<'_>) -> Option<Rank> {
    let archive = reports.archive();
    let ranks = reports.members.iter().map(|(view, report)| Rank {
        cannot_use_target: report.target_error.is_some(),
        lacks_entries: archive.is_some_and(|archive| archive.last < report.log_base),
        is_unresponsive: !report.is_responsive,
        has_failed_backup: report.backup_error.is_some(),
        is_leader: view.status().is_some_and(|status| status.role == RoleName::Leader),
        is_standby: !report.is_uploader,
        id: view.member.id,
    });
    ranks.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{ClusterState, MemberView};
    use crate::proto::backup::{ArchivedRange, BackupReport, Schedule};
    use crate::proto::client::MemberInfo;
    use crate::proto::report::Report;

    /// Chooses among three healthy members, of which the first is the leader, after a change.
    fn chosen(change: fn(&mut [BackupReport; 3])) -> (u64, bool) {
        let archive = Some(ArchivedRange { last: 100, after: 0 });
        let healthy = BackupReport { is_responsive: true, archive, ..BackupReport::default() };
        let mut backups = [healthy.clone(), healthy.clone(), healthy];
        change(&mut backups);
        let members = (1..).zip(backups).map(|(id, backup)| {
            let mut report = Report { backup: Some(backup), ..Report::default() };
            report.status.role = if id == 1 { RoleName::Leader } else { RoleName::Follower };
            let member = MemberInfo {
                id,
                name: format!("n{id}"),
                client_address: String::new(),
                peer_address: String::new(),
                kind: Default::default(),
            };
            MemberView { member, report: Ok(report), round_trip: None }
        });
        let facts = ClusterState { members: members.collect(), ..ClusterState::default() };
        let rank = choose(&BackupReports::following(&facts, &Schedule::default())).unwrap();
        (rank.id, rank.lacks_entries)
    }

    #[test]
    fn a_healthy_follower_uploads_and_keeps_the_role() {
        assert_eq!(chosen(|_| ()), (2, false));
        assert_eq!(chosen(|all| all[2].is_uploader = true), (3, false));
        assert_eq!(chosen(|all| all[0].is_uploader = true), (2, false), "not the leader");
        assert_eq!(chosen(|all| all.iter_mut().for_each(|it| it.is_uploader = true)), (2, false));
    }

    #[test]
    fn the_leader_uploads_only_if_no_follower_can() {
        assert_eq!(chosen(|all| all[1].is_responsive = false), (3, false));
        assert_eq!(chosen(|all| all[1].backup_error = Some(String::new())), (3, false));
        assert_eq!(chosen(|all| all[1].schedule.interval_s = 1), (3, false), "another schedule");
        let both = |all: &mut [BackupReport; 3]| {
            (all[1].target_error, all[2].is_responsive) = (Some(String::new()), false);
        };
        assert_eq!(chosen(both), (1, false));
    }

    #[test]
    fn entries_are_skipped_only_if_no_member_has_them() {
        assert_eq!(chosen(|all| all[1].log_base = 100), (2, false));
        assert_eq!(chosen(|all| (all[1].log_base, all[2].log_base) = (101, 101)), (1, false));
        assert_eq!(chosen(|all| all.iter_mut().for_each(|it| it.log_base = 101)), (2, true));
    }
}
