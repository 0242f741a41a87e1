//! Generates the keys and values of a benchmark run.
//!
//! A key is `bench/` followed by hexadecimal digits. A bijection scatters the key numbers over the
//! key space, so consecutive numbers sort far apart and distinct numbers give distinct keys. The
//! same seed always gives the same sequence.

/// Prefix of all benchmark keys.
pub(super) const PREFIX: &str = "bench/";

/// The key space of a benchmark run, which maps key numbers to keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchKeys {
    pub(super) count: u64,
    digits: usize,
    filler: usize,
}

impl BenchKeys {
    /// Creates a key space of `count` keys of `bytes` bytes each. The error is a user-facing
    /// message.
    pub(super) fn new(count: u64, bytes: usize) -> Result<BenchKeys, String> {
        let available = bytes.saturating_sub(PREFIX.len());
        let digits = available.min(DIGITS_MAX);
        if u128::from(count) > 1 << (4 * digits) {
            return Err(format!(
                "--key-size is too small for {count} keys: {} bytes are used by \"{PREFIX}\", and \
                 the rest are hexadecimal digits",
                PREFIX.len()
            ));
        }
        Ok(BenchKeys { count, digits, filler: available - digits })
    }

    pub(super) fn key(&self, number: u64) -> String {
        // Multiplying by an odd number permutes the low bits, so distinct numbers never collide.
        let scattered = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let shown = u128::from(scattered) % (1 << (4 * self.digits));
        format!(
            "{PREFIX}{shown:0digits$x}{:0<filler$}",
            "",
            digits = self.digits,
            filler = self.filler
        )
    }
}

/// Picks key numbers according to a distribution.
#[derive(Clone, Debug)]
pub(super) enum KeyPicker {
    Uniform { count: u64 },
    Zipf { count: u64, zeta: f64, eta: f64 },
}

impl KeyPicker {
    /// YCSB's Zipfian generator (Gray et al., *Quickly Generating Billion-Record Synthetic
    /// Databases*, 1994).
    pub(super) fn zipf(count: u64) -> KeyPicker {
        let zeta: f64 = (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum();
        let zeta_two = 1.0 + 0.5_f64.powf(THETA);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta);
        KeyPicker::Zipf { count, zeta, eta }
    }

    pub(super) fn next(&self, rng: &mut Rng) -> u64 {
        match *self {
            KeyPicker::Uniform { count } => rng.below(count),
            KeyPicker::Zipf { count, zeta, eta } => {
                let u = rng.fraction();
                let at = u * zeta;
                if at < 1.0 {
                    return 0;
                }
                if at < 1.0 + 0.5_f64.powf(THETA) {
                    return 1.min(count - 1);
                }
                let rank = count as f64 * (eta * u - eta + 1.0).powf(1.0 / (1.0 - THETA));
                (rank as u64).min(count - 1)
            }
        }
    }
}

/// A seeded pseudo-random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a uniformly distributed integer in `0..count`.
    pub(super) fn below(&mut self, count: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(count)) >> 64) as u64
    }

    /// Returns a uniformly distributed number in `0.0..1.0`.
    pub(super) fn fraction(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Fills `value` with incompressible random bytes.
    pub(super) fn fill(&mut self, value: &mut [u8]) {
        for chunk in value.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
    }
}

/// Number of hexadecimal digits in a `u64`.
const DIGITS_MAX: usize = 16;
const THETA: f64 = 0.99;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_differ_and_have_their_length() {
        for bytes in [9, 16, 22, 40] {
            let keys = BenchKeys::new(4096, bytes).unwrap();
            let all: BTreeSet<_> = (0..4096).map(|number| keys.key(number)).collect();
            assert_eq!(all.len(), 4096, "{bytes}");
            assert!(all.iter().all(|key| key.len() == bytes && key.starts_with(PREFIX)));
        }
    }

    #[test]
    fn too_short_keys_are_rejected() {
        assert!(BenchKeys::new(16, 7).is_ok());
        assert!(BenchKeys::new(17, 7).unwrap_err().contains("--key-size"));
        assert!(BenchKeys::new(2, 3).is_err());
    }

    #[test]
    fn zipf_prefers_the_first_keys_and_stays_in_range() {
        let pick = KeyPicker::zipf(1000);
        let mut rng = Rng::new(7);
        let mut seen = [0_u32; 1000];
        (0..100_000).for_each(|_| seen[pick.next(&mut rng) as usize] += 1);
        // The hottest of 1000 keys should get 1 / zeta(1000, 0.99) = 13% of the picks.
        assert!((11_000..15_000).contains(&seen[0]), "{}", seen[0]);
        assert!(seen[0] > seen[1] && seen[1] > seen[20] && seen[20] > seen[900]);
    }

    #[test]
    fn uniform_takes_every_key() {
        let pick = KeyPicker::Uniform { count: 100 };
        let mut rng = Rng::new(7);
        let seen: BTreeSet<_> = (0..2000).map(|_| pick.next(&mut rng)).collect();
        assert_eq!(seen.len(), 100);
    }
}
