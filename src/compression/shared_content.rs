//! Selects the content of a dictionary: the strings that the values of many different keys share.
//!
//! A dictionary outlives the values that it was trained on, so it must not contain their secrets.
//! zstd's own trainers copy whole segments of the samples, including their unique parts.
//!
//! # Invariants
//!
//! - Every *window* (16 consecutive bytes) of a selected string occurs in at least [`KEYS_MIN`]
//!   samples.
//! - The strings are ordered by frequency, so their order does not reproduce any one sample.

use std::ops::Range;

/// Returns up to `bytes_max` bytes of shared strings. Each sample must belong to a different key.
pub(super) fn select(samples: &[&[u8]], bytes_max: usize) -> Vec<u8> {
    if samples.len() < KEYS_MIN.into() {
        return Vec::new();
    }
    let mut table = WindowTable { slots: vec![Window::default(); SLOTS], len: 0 };
    let mut windows = Vec::new();
    // Only a sample that has added a window to the table can contribute a new string.
    let mut sources = Vec::new();
    for (number, &sample) in (1..=u16::MAX).zip(samples) {
        let len = table.len;
        table.count(sample, number, &mut windows);
        sources.extend((table.len > len).then_some(sample));
    }
    let mut strings = Vec::new();
    for sample in sources {
        table.count(sample, 0, &mut windows);
        let mut start = 0;
        while let Some(run) = table.next_shared(&windows, start) {
            start = run.end;
            let run = table.trim(&windows, run);
            let string = &sample[run.start..run.end + WINDOW_BYTES - 1];
            strings.extend(table.take(&windows[run]).map(|uses| (uses / string.len(), string)));
        }
    }
    // The most useful strings come last, where references to them are shortest.
    strings.sort_unstable();
    let mut content = strings.into_iter().map(|(_, string)| string).collect::<Vec<_>>().concat();
    content.split_off(content.len().saturating_sub(bytes_max))
}

/// A hash table with linear probing. Once it is half full, it ignores new windows.
struct WindowTable {
    slots: Vec<Window>,
    len: usize,
}

#[derive(Clone, Copy, Default)]
struct Window {
    hash: u64,
    /// The number of samples that contain the window; 0 in an empty slot.
    samples: u16,
    last_sample: u16,
    is_selected: bool,
}

impl WindowTable {
    /// Lists the slots of a sample's windows, and counts them unless `number` is 0.
    fn count(&mut self, sample: &[u8], number: u16, windows: &mut Vec<usize>) {
        windows.resize(sample.len(), 0);
        // This loop calls no functions, because unoptimized builds would take seconds.
        let (slots, found) = (&mut self.slots[..], &mut windows[..]);
        let (mut bytes, mut end, len) = (0_u128, 0, sample.len());
        while end < len {
            bytes = bytes << 8 | sample[end] as u128;
            end += 1;
            if end < WINDOW_BYTES {
                continue;
            }
            let mixed = bytes ^ HASH_SEED;
            let product = (mixed >> 64) * (mixed as u64 as u128);
            let hash = (product >> 64) as u64 ^ product as u64;
            let mut at = (hash >> 20) as usize % SLOTS;
            while slots[at].samples > 0 && slots[at].hash != hash {
                at = (at + 1) % SLOTS;
            }
            found[end - WINDOW_BYTES] = at;
            let window = &mut slots[at];
            if window.last_sample < number && (window.samples > 0 || self.len < SLOTS / 2) {
                self.len += (window.samples == 0) as usize;
                (window.hash, window.last_sample) = (hash, number);
                window.samples += 1;
            }
        }
        windows.truncate(len.saturating_sub(WINDOW_BYTES - 1));
    }

    /// The first run of shared windows from `start` on that has a window which is not selected yet.
    fn next_shared(&self, windows: &[usize], mut start: usize) -> Option<Range<usize>> {
        let (slots, len) = (&self.slots[..], windows.len());
        while start < len {
            let (mut end, mut is_new) = (start, false);
            while end < len && slots[windows[end]].samples >= KEYS_MIN {
                is_new |= !slots[windows[end]].is_selected;
                end += 1;
            }
            if is_new {
                return Some(start..end);
            }
            start = end + 1;
        }
        None
    }

    /// Drops the outer windows that are much rarer than their neighbors. They reach into a field
    /// that varies, and would reveal its first or last characters.
    fn trim(&self, windows: &[usize], mut run: Range<usize>) -> Range<usize> {
        let samples = |at: usize| u32::from(self.slots[windows[at]].samples);
        while run.len() > 1 && 3 * samples(run.start) < 2 * samples(run.start + 1) {
            run.start += 1;
        }
        while run.len() > 1 && 3 * samples(run.end - 1) < 2 * samples(run.end - 2) {
            run.end -= 1;
        }
        run
    }

    /// Selects a run if at least 1/16 of its windows are new, and returns how often those occur.
    fn take(&mut self, run: &[usize]) -> Option<usize> {
        let new = run.iter().filter(|&&at| !self.slots[at].is_selected).count();
        let select = |&at: &usize| {
            let window = &mut self.slots[at];
            if std::mem::replace(&mut window.is_selected, true) { 0 } else { window.samples.into() }
        };
        (16 * new >= run.len()).then(|| run.iter().map(select).sum::<usize>())
    }
}

/// The number of keys that must share content before it may enter a dictionary.
pub(super) const KEYS_MIN: u16 = 16;
const WINDOW_BYTES: usize = size_of::<u128>();
/// The table takes 8 MiB.
const SLOTS: usize = 1 << 19;
const HASH_SEED: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
