//! Has the leader replicate better dictionaries, and replace those that should be dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;

use super::Service;
use crate::compression::{Retirement, Samples, TrainingSchedule};
use crate::proto::command::{Op, Revision};
use crate::store::Reader;

/// Runs until dropped.
pub(crate) async fn run(service: Arc<Service>, trains: bool) {
    let mut retirement = Retirement::default();
    let mut schedule = TrainingSchedule::default();
    let mut sampled_until = Revision::default();
    loop {
        service.pulse.sleep(INTERVAL).await;
        let Some(reader) = service.published_view().map(|view| view.reader) else {
            continue;
        };
        let (stats, number) = (service.stats(), reader.dictionaries().next_number());
        let keys = service.published().status.keys;
        if retirement.is_due(&reader, stats.dictionaries, keys) && service.can_write_as_leader() {
            drop(reader);
            if service.write_own(&Op::AddDictionary { number, content: &[] }).await {
                tracing::info!("retired compression dictionary {}", number - 1);
                schedule = TrainingSchedule::default();
            }
        } else if trains
            && service.can_write_as_leader()
            && schedule.take_due(stats.operations.put_bytes, number)
        {
            let first = std::mem::replace(&mut sampled_until, reader.revision());
            maybe_add_dictionary(&service, reader, first).await;
        }
    }
}

/// Trains a dictionary on the values since the revision `first`, and replicates it if it is better.
async fn maybe_add_dictionary(service: &Service, reader: Reader, first: Revision) {
    let dictionaries = reader.dictionaries().clone();
    let number = dictionaries.next_number();
    let trained = spawn_blocking(move || {
        let samples = Samples::collect(&reader, first);
        // Training is slow, and the reader would keep replaced shards in memory.
        drop(reader);
        samples.train(dictionaries.newest().map(|(_, content)| content))
    });
    if let Ok(Some(content)) = trained.await
        && service.write_own(&Op::AddDictionary { number, content: &content }).await
    {
        tracing::info!("added compression dictionary {number} ({} bytes)", content.len());
    }
}

const INTERVAL: Duration = Duration::from_millis(500);
