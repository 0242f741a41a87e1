//! The cutover: fences the source, copies and verifies its last revisions, and makes the target
//! writable.
//!
//! The fence is a CORRUPT alarm. etcd commits it to its Raft log, and from that entry on every
//! member rejects puts, deletes, compactions, and the grant and expiry of leases, but still serves
//! reads, watches, keep-alives and changes to users. A NOSPACE alarm would admit deletes. Each
//! process raises its alarm for a member ID of its own, so that no process lifts a fence on which
//! another one relies.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::error::{Error, Result};
use super::mirror::Mirror;
use super::source::{Endpoints, Source};
use super::target::Target;
use super::verify;
use crate::api::etcd::messages::etcdserverpb::alarm_request::AlarmAction;
use crate::cli::console::{Exit, Failure, eprint_line};
use crate::proto::mode::Mode;

pub(super) struct Cutover<'a> {
    pause_timeout: Duration,
    /// Set while the command must not be interrupted, because it would leave etcd fenced.
    is_fenced: &'a Cell<bool>,
    pauses: u32,
}

impl Cutover<'_> {
    pub(super) fn new(pause_timeout: Duration, is_fenced: &Cell<bool>) -> Cutover<'_> {
        Cutover { pause_timeout, is_fenced, pauses: 0 }
    }

    /// Returns the last revision of the source, and the duration of the write pause. After an
    /// error, the source accepts writes again unless the error says otherwise.
    pub(super) async fn run(
        &mut self,
        mirror: &mut Mirror<'_>,
        endpoints: &mut Endpoints,
    ) -> Result<(u64, Duration)> {
        check_history(mirror).await?;
        verify::bulk(mirror).await?;
        let fence = fence_of(mirror.target.runner.id);
        self.is_fenced.set(true);
        self.pauses += 1;
        let started = Instant::now();
        // The request is never cancelled, or it could take effect after the one that lifts it.
        let copied = match mirror.source.alarm(AlarmAction::Activate, fence).await {
            Ok(_) => timeout_at(started + self.pause_timeout, copy_tail(mirror, fence)).await,
            Err(error) => Ok(Err(error)),
        };
        let error = match copied {
            Ok(Ok(())) => match finish(mirror.target, mirror.source.cluster_id).await? {
                Ok(()) => return Ok((mirror.target.revision, started.elapsed())),
                Err(error) => error,
            },
            Ok(Err(error)) => error,
            Err(_) => Error::refused(format!(
                "the cutover was cancelled after {} ms, and etcd accepts writes again: retry under \
                 less load, or raise --pause-timeout",
                self.pause_timeout.as_millis()
            )),
        };
        if !matches!(error, Error::Finished) {
            lift(&mirror.source, endpoints, fence, &error).await?;
        }
        self.is_fenced.set(false);
        match error {
            Error::Transient(cause) if self.pauses >= PAUSES_MAX => {
                let text = format!("{cause}; the cutover was cancelled, and etcd accepts writes");
                Err(Failure::unavailable(text).into())
            }
            error => Err(error),
        }
    }
}

/// Warns if the target has discarded history for lack of space.
async fn check_history(mirror: &Mirror<'_>) -> Result {
    let oldest = mirror.target.status().await?.oldest;
    if oldest > 1 && mirror.source.oldest(oldest - 1, oldest).await? < oldest {
        eprint_line(format_args!(
            "warning: this cluster is short of memory and has discarded the history before \
             revision {oldest}, so older watches cannot resume: raise {}",
            Mode::of(mirror.target.client.members().iter()).store_limits()
        ));
    }
    Ok(())
}

/// Makes the target equal to the fenced source.
async fn copy_tail(mirror: &mut Mirror<'_>, fence: u64) -> Result {
    mirror.catch_up().await?;
    mirror.sync().await?;
    verify::tail(mirror).await?;
    mirror.check_users().await?;
    let is_fenced = mirror.source.alarm(AlarmAction::Get, 0).await?.contains(&fence);
    let revision = mirror.target.revision;
    if !is_fenced || mirror.source.revision_since(revision).await? != revision {
        return Err(Error::Transient("etcd has accepted writes during the cutover".to_owned()));
    }
    Ok(())
}

/// Ends the migration. The inner error means that this command has not ended it and never will.
/// With the outer error the outcome is unknown, so the fence must stay.
async fn finish(target: &mut Target, source: u64) -> Result<Result> {
    let error = match target.finish().await {
        Err(error @ Error::Transient(_)) => error,
        done => return Ok(done),
    };
    // A new attempt either finds the migration ended, or invalidates the pending request.
    for _ in 0..RETRIES {
        match target.begin(source).await {
            Ok(_) => return Ok(Err(error)),
            Err(Error::Finished) => return Ok(Ok(())),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
    Err(Error::Fatal(Failure::new(
        Exit::UNKNOWN_OUTCOME,
        format!(
            "{error}. The cutover may have succeeded, so etcd still rejects writes: run the \
             command again when this cluster is available"
        ),
    )))
}

/// Lifts the fence after the cutover has failed with `cause`.
async fn lift(source: &Source, endpoints: &mut Endpoints, fence: u64, cause: &Error) -> Result {
    let mut connected = Ok(source.clone());
    for _ in 0..RETRIES {
        if let Ok(source) = connected
            && source.alarm(AlarmAction::Deactivate, fence).await.is_ok()
        {
            return Ok(());
        }
        sleep(RETRY_INTERVAL).await;
        connected = endpoints.connect().await;
    }
    Err(Error::Fatal(Failure::Partial(format!(
        "the cutover failed ({cause}), and etcd may still reject writes: run the command again, \
         or cancel the cutover with `etcdctl alarm disarm`"
    ))))
}

/// Lifts the fence of a process that has been superseded before it could end the migration.
pub(super) async fn lift_abandoned(source: &Source, runner: u64) -> Result {
    if fences(source).await?.contains(&fence_of(runner)) {
        source.alarm(AlarmAction::Deactivate, fence_of(runner)).await?;
        eprint_line("lifted the fence of an interrupted cutover");
    }
    Ok(())
}

/// Lists the fences of the source. Fails if it has found itself corrupt.
pub(super) async fn fences(source: &Source) -> Result<Vec<u64>> {
    let alarms = source.alarm(AlarmAction::Get, 0).await?;
    if let Some(member) = alarms.iter().find(|member| **member & !FENCE_ID_MASK != FENCE_PREFIX) {
        return Err(Error::refused(format!(
            "etcd has a CORRUPT alarm for member {member:x}: repair or remove that member, and run \
             `etcdctl alarm disarm`"
        )));
    }
    Ok(alarms)
}

fn fence_of(runner: u64) -> u64 {
    FENCE_PREFIX | (runner & FENCE_ID_MASK)
}

/// The upper half of the member ID in a fence. The lower half identifies the process.
const FENCE_PREFIX: u64 = u64::from_be_bytes(*b"QCFT\0\0\0\0");
const FENCE_ID_MASK: u64 = u32::MAX as u64;
/// How often one command pauses the source's writes before it gives up.
const PAUSES_MAX: u32 = 3;
/// How often a request is tried on whose outcome the fence depends.
const RETRIES: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
