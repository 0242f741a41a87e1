//! Trains a dictionary on recently written values, and decides when to do so.

use std::collections::BTreeSet;

use super::dictionary_format::{CONTENT_BYTES_MAX, finalize};
use super::encoder::{Encoder, VALUE_LENGTHS};
use super::shared_content;
use crate::proto::command::Revision;
use crate::proto::compression::{DICTIONARIES_MAX, DICTIONARY_BYTES_MAX};
use crate::store::Reader;

/// Spaces the trainings by the amount of data written, at growing intervals.
#[derive(Default)]
pub struct TrainingSchedule {
    /// The bytes that had been written at the last training.
    written_bytes: u64,
    trainings: u8,
}

impl TrainingSchedule {
    /// Whether to train now, which counts as a training.
    pub fn take_due(&mut self, written_bytes: u64, dictionaries: u8) -> bool {
        // The count restarts when a snapshot is installed.
        self.written_bytes = self.written_bytes.min(written_bytes);
        // The last dictionaries are rationed, because numbers are not reused. The last number is
        // left for the empty dictionary that retires its predecessor.
        let doublings = self.trainings.min(DOUBLINGS_MAX).max(dictionaries / 2);
        let is_due = written_bytes - self.written_bytes >= FIRST_INTERVAL_BYTES << doublings
            && usize::from(dictionaries) + 1 < DICTIONARIES_MAX;
        if is_due {
            *self = TrainingSchedule { written_bytes, trainings: self.trainings.saturating_add(1) };
        }
        is_due
    }
}

/// Copies of values: most for training a dictionary, and the others for testing it.
#[derive(Default)]
pub struct Samples {
    /// The concatenated training values, each of a different key.
    training: Vec<u8>,
    lengths: Vec<usize>,
    testing: Vec<Vec<u8>>,
}

impl Samples {
    /// Samples the values that were written since the revision `first`, and are not compacted.
    pub fn collect(reader: &Reader, first: Revision) -> Samples {
        let first = first.max(reader.oldest());
        let revisions = reader.revision().next().0.saturating_sub(first.0);
        let probes = revisions.min(PROBES_MAX);
        // A prime stride scatters the revisions, so the samples are spread wherever the loop ends.
        let changes = (0..probes).flat_map(|probe| {
            let revision = first.plus(probe * PRIME_STRIDE % revisions);
            reader.changes_within(revision..=revision).take((4 * PROBES_MAX / probes) as usize)
        });
        let values = changes.filter_map(|change| Some((change.key(), change.value()?.value)));
        let values = values.filter(|(_, value)| VALUE_LENGTHS.contains(&value.len()));
        let (mut samples, mut keys, mut testing_bytes) = (Samples::default(), BTreeSet::new(), 0);
        for (number, (key, value)) in values.enumerate() {
            let is_for_testing = number % 5 == 0 && testing_bytes < TRAINING_BYTES_MAX / 4;
            if !is_for_testing && !keys.insert(key) {
                continue;
            }
            let Ok(value) = value.read() else { continue };
            let value = &value[..value.len().min(SAMPLE_BYTES_MAX)];
            if is_for_testing {
                testing_bytes += value.len();
                samples.testing.push(value.to_vec());
            } else {
                samples.training.extend_from_slice(value);
                samples.lengths.push(value.len());
            }
            if samples.training.len() + SAMPLE_BYTES_MAX > TRAINING_BYTES_MAX {
                break;
            }
        }
        samples
    }

    /// Returns a new dictionary if it improves the compression ratio by 25% over `current`.
    pub fn train(&self, current: Option<&[u8]>) -> Option<Vec<u8>> {
        // Any bytes can serve as a dictionary. These reveal incompressible values without the cost
        // of training.
        let untrained = &self.training[..self.training.len().min(DICTIONARY_BYTES_MAX)];
        if self.stored_bytes(Some(untrained)) == self.stored_bytes(None) {
            return None;
        }
        let mut rest = &self.training[..];
        let values: Vec<_> = self.lengths.iter().filter_map(|&len| rest.split_off(..len)).collect();
        let content =
            Some(shared_content::select(&values, CONTENT_BYTES_MAX)).filter(|it| !it.is_empty());
        let trained = content.and_then(|it| finalize(&it, &self.training, &self.lengths));
        // Values that share nothing may still be compressible with an empty dictionary.
        let candidates = trained.into_iter().chain([Vec::new()]);
        let (stored_bytes, best) = candidates.map(|it| (self.stored_bytes(Some(&it)), it)).min()?;
        (stored_bytes * 5 <= self.stored_bytes(current) * 4).then_some(best)
    }

    /// The size that the testing values would have in the store.
    fn stored_bytes(&self, dictionary: Option<&[u8]>) -> usize {
        let encoder = dictionary.and_then(Encoder::new);
        let frame = |value: &[u8]| encoder.as_ref()?.compress(value);
        let bytes = |value: &Vec<u8>| frame(value).map_or(value.len(), |frame| frame.len());
        self.testing.iter().map(|value| bytes(value) + VERSION_BYTES).sum()
    }
}

/// The data that is written before the first training. The interval doubles up to 512 MiB.
const FIRST_INTERVAL_BYTES: u64 = 8 << 20;
const DOUBLINGS_MAX: u8 = 6;
/// The most revisions from which values are sampled.
const PROBES_MAX: u64 = 4096;
const PRIME_STRIDE: u64 = 2_654_435_761;
/// A dictionary helps only with the start of a long value.
const SAMPLE_BYTES_MAX: usize = 32 << 10;
const TRAINING_BYTES_MAX: usize = 4 << 20;
/// The memory of a version besides its value, which keeps a gain of a few bytes from counting.
const VERSION_BYTES: usize = 64;
