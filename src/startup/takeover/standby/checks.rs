//! The data of a standby, and the checks that it repeats while it waits.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::comparison::{self, Verdict};
use super::peers::Responses;
use crate::migration::{Imported, MemberState};
use crate::proto::peer::StartResponse;
use crate::proto::standby::{StandbyContent, StandbyReport, StandbyStage};
use crate::server::{self, Settings};
use crate::startup::error::{Error, Result};
use crate::startup::takeover::etcd_check::check_disk;
use crate::startup::takeover::etcd_check::copy::MemberData;
use crate::startup::takeover::etcd_check::survey::{Findings, LocalMember, Survey};

pub(super) struct Checks {
    pub(super) data: Box<MemberData>,
    content: StandbyContent,
    survey: Survey,
    /// Why a node could not run here. The standby then takes no part in the agreement.
    pub(super) fault: Option<String>,
    /// `None` until the first survey has ended.
    findings: watch::Receiver<Option<Findings>>,
    _surveys: JoinSet<()>,
}

impl Checks {
    pub(super) fn start(state: &MemberState, settings: &Settings, data: MemberData) -> Checks {
        let survey = Survey::new(state, settings, &data.imported, LocalMember::Standby);
        let (sender, findings) = watch::channel(None);
        let mut _surveys = JoinSet::new();
        _surveys.spawn(repeat(survey.clone(), sender));
        let content = comparison::content(&data.imported, state.commit_index);
        Checks { data: Box::new(data), content, survey, fault: None, findings, _surveys }
    }

    /// Checks the member's disk and keys again, unless it can no longer return to etcd.
    pub(super) async fn check_member(&mut self, own: &StandbyReport, settings: &Settings) {
        if own.stage == StandbyStage::Unfenced {
            let Imported { bytes, store, .. } = &self.data.imported;
            let writable = server::check_writable(settings).map_err(|error| error.to_string());
            let disk = writable.and(check_disk(*bytes, store.evicted_bytes(), settings));
            self.fault = disk.and(self.survey.check_credentials().await).err();
        }
    }

    /// Computes the checksums for a comparison with each other standby.
    pub(super) async fn update_content(&mut self, responses: &Responses) -> Result {
        let mut known =
            std::mem::replace(&mut self.content.keys, [(StandbyContent::SUMS, 0)].into());
        self.content.reached.clear();
        for response in responses.values() {
            let StartResponse::StandbyContent(report, theirs) = response else { continue };
            self.content.reached.insert(report.member);
            let Some(at) = comparison::common_revision(&self.content, theirs) else { continue };
            let (keys, latest) = (self.data.imported.store.reader(), self.data.checksum);
            let slot = StandbyContent::SUMS | at;
            let compute = move || {
                let computed = latest.at(&keys, at).map(|it| it.sum);
                computed.map_err(|error| Error::Failed(error.to_string()))
            };
            let checksum = match known.get(&slot) {
                Some(checksum) => *checksum,
                None => super::run_step(compute).await?,
            };
            known.insert(slot, checksum);
            self.content.keys.insert(slot, checksum);
        }
        Ok(())
    }

    /// The response to other standbys.
    pub(super) fn response(&self, own: &StandbyReport) -> StartResponse {
        match &self.fault {
            Some(why) => StartResponse::Unavailable(format!("cannot take over: {why}")),
            None => StartResponse::StandbyContent(own.clone(), self.content.clone()),
        }
    }

    pub(super) fn verdict(&self, own: &StandbyReport, response: &StartResponse) -> Verdict {
        match response {
            StartResponse::StandbyContent(other, theirs) => {
                comparison::compare(own, &self.content, other, theirs)
            }
            _ => Verdict::Incomparable,
        }
    }

    /// The reasons not to restart another member.
    pub(super) fn obstacles(&self) -> Vec<String> {
        let findings = self.findings.borrow();
        self.fault.iter().chain(findings.iter().flat_map(|it| &it.obstacles)).cloned().collect()
    }

    pub(super) fn has_surveyed(&self) -> bool {
        self.findings.borrow().is_some()
    }
}

async fn repeat(mut survey: Survey, results: watch::Sender<Option<Findings>>) {
    let mut logged = Vec::new();
    loop {
        let findings = survey.run().await;
        for warning in findings.warnings.iter().filter(|it| !logged.contains(*it)) {
            tracing::warn!("{warning}");
        }
        logged.clone_from(&findings.warnings);
        results.send_replace(Some(findings));
        sleep(SURVEY_INTERVAL).await;
    }
}

const SURVEY_INTERVAL: Duration = Duration::from_secs(3);
