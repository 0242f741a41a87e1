//! Detects a continuous stream of writes, during which the commit index is sent and saved lazily.

/// Distinguishes occasional writes from a continuous stream of writes.
#[derive(Debug, Default)]
pub struct WriteStreak {
    /// The writes since the last pause.
    writes: u32,
    /// Ticks since the last write.
    age_ticks: u32,
}

impl WriteStreak {
    pub fn advance(&mut self, ticks: u32) {
        self.age_ticks = self.age_ticks.saturating_add(ticks);
    }

    pub fn on_write(&mut self) {
        let earlier = if self.age_ticks >= PAUSE_TICKS { 0 } else { self.writes };
        *self = WriteStreak { writes: earlier.saturating_add(1), age_ticks: 0 };
    }

    /// Ticks since the last write.
    pub fn age_ticks(&self) -> u32 {
        self.age_ticks
    }

    /// Whether the last write was part of a continuous stream.
    pub fn is_continuous(&self) -> bool {
        self.writes > OCCASIONAL_WRITES_MAX
    }
}

/// A pause of this length ends a stream of writes.
const PAUSE_TICKS: u32 = 10;
/// More writes than this without a pause are a continuous stream.
const OCCASIONAL_WRITES_MAX: u32 = 16;
