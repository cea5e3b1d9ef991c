//! Random byte-level mutation of valid messages.

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

/// Maximum bytes inserted by one mutation.
const INSERT_MAX: usize = 16;

/// Applies 1 to 4 mutations, deterministically for a given message and seed.
pub(crate) fn mutate(message: &[u8], seed: u64) -> Bytes {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut bytes = message.to_vec();
    for _ in 0..rng.random_range(1..=4) {
        let pos = rng.random_range(0..=bytes.len());
        match rng.random_range(0..5) {
            0 if pos < bytes.len() => bytes[pos] ^= 1 << rng.random_range(0..8),
            1 if pos < bytes.len() => bytes[pos] = rng.random(),
            2 => bytes.truncate(pos),
            3 => {
                let inserted = (0..rng.random_range(1..=INSERT_MAX)).map(|_| 0xff);
                bytes.splice(pos..pos, inserted.collect::<Vec<u8>>());
            }
            _ => {
                let inserted: Vec<u8> =
                    (0..rng.random_range(1..=INSERT_MAX)).map(|_| rng.random()).collect();
                bytes.splice(pos..pos, inserted);
            }
        }
    }
    bytes.into()
}
