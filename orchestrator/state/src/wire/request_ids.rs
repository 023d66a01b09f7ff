//! Request IDs whose result has been forgotten. A repeat of such a request is refused instead of executed again. Pure.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Beyond this many, only IDs that carry their time are still recognized.
const HASHES_MAX: usize = 16_384;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Forgotten {
    /// The hash and time of each ID, oldest first.
    recent: VecDeque<(u64, u64)>,
    /// Every UUIDv7 up to this time counts as used.
    horizon_ms: u64,
}

impl Forgotten {
    pub(crate) fn times(&mut self) -> impl Iterator<Item = &mut u64> {
        let recent = self.recent.iter_mut().map(|it| &mut it.1);
        recent.chain([&mut self.horizon_ms])
    }

    pub(crate) fn insert(&mut self, id: &str, now_ms: u64) {
        // A client with a fast clock must not lock out the others.
        self.recent
            .push_back((hash(id), time_of(id).unwrap_or(0).min(now_ms)));
        if self.recent.len() > HASHES_MAX
            && let Some((_, time_ms)) = self.recent.pop_front()
        {
            self.horizon_ms = self.horizon_ms.max(time_ms);
        }
    }

    pub(crate) fn contains(&self, id: &str) -> bool {
        let hash = hash(id);
        time_of(id).is_some_and(|it| it < self.horizon_ms + u64::from(self.horizon_ms > 0))
            || self.recent.iter().any(|it| it.0 == hash)
    }
}

fn hash(id: &str) -> u64 {
    u64::from_le_bytes(
        *blake3::hash(id.as_bytes())
            .as_bytes()
            .first_chunk()
            .expect("8 of 32"),
    )
}

fn time_of(id: &str) -> Option<u64> {
    let is_uuid_v7 = id.len() >= 36 && id.get(8..9) == Some("-") && id.get(13..15) == Some("-7");
    u64::from_str_radix(&id.get(..13).filter(|_| is_uuid_v7)?.replace('-', ""), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_v7_is_recognized_forever() {
        let (mut forgotten, id) = (Forgotten::default(), |ms: u16| {
            format!("00000001-{ms:04x}-7000-8000-000000000000")
        });
        forgotten.insert(&id(5), u64::MAX);
        (0..HASHES_MAX).for_each(|it| forgotten.insert(&it.to_string(), u64::MAX));
        assert!(forgotten.contains(&id(5)) && forgotten.contains("0"));
        assert!(!forgotten.contains(&id(6)) && !forgotten.contains("new"));
    }
}
