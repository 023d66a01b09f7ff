//! `{prefix}/keyring`: records whether the prefix is encrypted, and holds its password slots.
//!
//! The first start on an empty prefix creates the keyring even without a password, so a later start cannot mix
//! encrypted and unencrypted volumes or mistake a lost keyring for a new prefix. Every slot wraps the same prefix key
//! under a different password, so changing a slot (`slots.rs`) rewrites no other object. Replacing the prefix key is
//! deliberately unsupported.

use blockcache::Id;
use serde::{Deserialize, Serialize};
use world::UnixTime;
use zeroize::Zeroizing;

use super::keys::{KEY_BYTES, Secret, Wrapped};
use crate::VolumeError;
use crate::format::envelope::Envelope;
use crate::format::name::KEYRING;

pub(crate) const FORMAT: u16 = 1;
pub(crate) const SLOTS_MAX: usize = 32;
/// Plausible timestamps in slot ids: 2020 to 2099, in Unix ms. Other values are not treated as times.
const ADDED_MS: std::ops::Range<u64> = 1_577_836_800_000..4_102_444_800_000;
/// Digits of a slot id shown in errors: the timestamp and some random bits.
const SLOT_ID_SHOWN: usize = 16;
/// A slot with a higher cost counts as damaged, because deriving its key could exhaust the host.
const COST_MAX: KeyringCost = KeyringCost {
    memory_kib: 1 << 20,
    passes: 64,
    lanes: 64,
};

pub(crate) const ENVELOPE: Envelope = Envelope {
    magic: *b"GLIDKEYS",
    known: FORMAT,
    body_bytes_max: 64 << 10,
};

/// The body of the keyring object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Keyring {
    /// Volumes are not encrypted.
    Plain { prefix: [u8; 16] },
    Password {
        prefix: [u8; 16],
        /// The version that this keyring replaced (`rollback.rs`). `None` for the first keyring.
        replaces: Option<[u8; 16]>,
        slots: Vec<Slot>,
    },
}

/// The prefix key under one password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    id: [u8; 16],
    /// The id of the first slot in this slot's rotation chain.
    line: [u8; 16],
    cost: KeyringCost,
    salt: [u8; 16],
    wrapped: Wrapped,
}

/// Argon2id parameters for a new slot. Existing slots store their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyringCost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

impl Default for KeyringCost {
    /// The production cost: about 0.1 s, once per process.
    fn default() -> Self {
        Self {
            memory_kib: 32 << 10,
            passes: 3,
            lanes: 1,
        }
    }
}

impl KeyringCost {
    /// The minimum that Argon2id accepts. Insecure: only for simulations, which open thousands of prefixes.
    pub const LEAST: Self = Self {
        memory_kib: 8,
        passes: 1,
        lanes: 1,
    };
}

/// The non-secret fields of a slot, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotView {
    pub id: Id,
    /// Identifies the slot's rotation chain. Finishing a rotation keeps only the chain's newest slot.
    pub line: Id,
    /// Creation time by the creating host's clock, if the id contains one.
    pub added: Option<UnixTime>,
    pub memory_kib: u32,
    pub passes: u32,
    pub lanes: u32,
}

/// A slot that a password has opened.
#[derive(Clone, Debug)]
pub(crate) struct Opened {
    pub(crate) slot: Id,
    pub(crate) line: Id,
    key: Secret,
}

/// The random values and cost for one slot change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshSlot {
    pub(crate) id: [u8; 16],
    pub(crate) salt: [u8; 16],
    /// The new salt for the slot that unlocked the keyring.
    pub(crate) opener_salt: [u8; 16],
    pub(crate) cost: KeyringCost,
}

/// A UUIDv7-style id. It embeds the creation time because the format has no field for it.
pub(crate) fn slot_id(random: [u8; 16], now: UnixTime) -> [u8; 16] {
    let mut id = random;
    id[..6].copy_from_slice(&now.0.to_be_bytes()[2..]);
    id[6] = 0x70 | (id[6] & 0x0f);
    id[8] = 0x80 | (id[8] & 0x3f);
    id
}

fn added(id: [u8; 16]) -> Option<UnixTime> {
    let mut ms = [0; 8];
    ms[2..].copy_from_slice(&id[..6]);
    let ms = u64::from_be_bytes(ms);
    let is_ours = id[6] >> 4 == 7 && id[8] >> 6 == 2;
    (is_ours && ADDED_MS.contains(&ms)).then_some(UnixTime(ms))
}

/// The identity and salt of a slot.
#[derive(Clone, Copy, Debug)]
struct SlotName {
    id: [u8; 16],
    line: [u8; 16],
    salt: [u8; 16],
}

/// The random values of a new keyring.
#[derive(Debug)]
pub(crate) struct Fresh {
    pub(crate) prefix: [u8; 16],
    pub(crate) slot: [u8; 16],
    pub(crate) salt: [u8; 16],
    pub(crate) key: Secret,
}

/// The prefix key and the keys derived from it.
#[derive(Clone, Debug)]
pub(crate) struct PrefixKeys {
    key: Secret,
    /// Authenticates roots.
    pub(crate) root_mac: Secret,
}

impl PrefixKeys {
    pub(crate) fn new(key: Secret) -> Self {
        let root_mac = key.derive(b"", b"glidefs 1 root mac");
        Self { key, root_mac }
    }

    /// The key that encrypts one version of a hint.
    pub(crate) fn hint(&self, salt: [u8; 16]) -> Secret {
        self.key.derive(&salt, b"glidefs 1 hint")
    }

    /// The key that wraps one data key, and no other.
    fn wrapping(&self, key_id: [u8; 16]) -> Secret {
        self.key.derive(&key_id, b"glidefs 1 data key wrap")
    }

    pub(crate) fn wrap(&self, volume: [u8; 16], key_id: [u8; 16], data_key: &Secret) -> Wrapped {
        self.wrapping(key_id).wrap(data_key, &volume)
    }

    pub(crate) fn unwrap(
        &self,
        volume: [u8; 16],
        key_id: [u8; 16],
        wrapped: &Wrapped,
    ) -> Option<Secret> {
        self.wrapping(key_id).unwrap(wrapped, &volume)
    }
}

impl Keyring {
    /// A new keyring with one slot, and the keys it holds.
    pub(crate) fn new(
        fresh: &Fresh,
        password: Option<&str>,
        cost: KeyringCost,
    ) -> (Self, Option<PrefixKeys>) {
        let prefix = fresh.prefix;
        let Some(password) = password else {
            return (Self::Plain { prefix }, None);
        };
        let name = SlotName {
            id: fresh.slot,
            line: fresh.slot,
            salt: fresh.salt,
        };
        let slot = Slot::new(prefix, name, cost, password, &fresh.key);
        let keys = PrefixKeys::new(fresh.key.clone());
        let keyring = Self::Password {
            prefix,
            replaces: None,
            slots: vec![slot],
        };
        (keyring, Some(keys))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        ENVELOPE.seal(FORMAT, &self.body(), None)
    }

    fn body(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes")
    }

    /// A hash that uniquely identifies this version of the keyring.
    pub(crate) fn version(&self) -> Id {
        let hash = blake3::derive_key("glidefs 1 keyring version", &self.body());
        let (id, _) = hash.split_first_chunk().expect("32 bytes");
        Id(*id)
    }

    /// The version that this keyring replaced.
    pub(crate) fn replaces(&self) -> Option<Id> {
        match self {
            Self::Plain { .. } => None,
            Self::Password { replaces, .. } => replaces.map(Id),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, VolumeError> {
        let letter = ENVELOPE.open(KEYRING, bytes, None)?;
        let damaged = |what: &str| VolumeError::damaged(KEYRING, what);
        let (keyring, rest) = postcard::take_from_bytes::<Self>(letter.body)
            .map_err(|_bad| damaged("its body does not decode"))?;
        if let Self::Password { slots, .. } = &keyring
            && (slots.is_empty() || slots.len() > SLOTS_MAX)
        {
            return Err(damaged("it has no slots, or too many"));
        }
        if rest.is_empty() {
            Ok(keyring)
        } else {
            Err(damaged("its body has trailing bytes"))
        }
    }

    /// Unlocks the prefix keys with the password. Key derivation is deliberately slow.
    pub(crate) fn unlock(&self, password: Option<&str>) -> Result<Option<PrefixKeys>, VolumeError> {
        let opened = self.open(password)?;
        Ok(opened.map(|opened| PrefixKeys::new(opened.key)))
    }

    /// The slot that the password opens, or `None` for an unencrypted prefix without a password.
    pub(crate) fn open(&self, password: Option<&str>) -> Result<Option<Opened>, VolumeError> {
        let refuse = |text: &str| Err(VolumeError::Key(text.to_owned()));
        match (self, password) {
            (Self::Plain { .. }, None) => Ok(None),
            (Self::Plain { .. }, Some(_)) => refuse(
                "`encryption_password` is set, but this prefix was initialized without one and \
                 its volumes are not encrypted: remove the password, or use another prefix",
            ),
            (Self::Password { .. }, None) => {
                refuse("this prefix is encrypted: set `encryption_password`")
            }
            (Self::Password { slots, .. }, Some(password)) => match self.opened_by(password)? {
                Some(opened) => Ok(Some(opened)),
                None => {
                    let slots: Vec<_> = slots.iter().map(|slot| slot.view().text()).collect();
                    Err(VolumeError::Password(format!(
                        "`encryption_password` does not unlock this prefix's keyring: wrong \
                         password, or its slot was removed by `glidefs key`; set the current \
                         password, and see `glidefs key list`. Slots: {}",
                        slots.join(", ")
                    )))
                }
            },
        }
    }

    /// The first slot that the password opens.
    pub(crate) fn opened_by(&self, password: &str) -> Result<Option<Opened>, VolumeError> {
        let Self::Password { prefix, slots, .. } = self else {
            return Ok(None);
        };
        for slot in slots {
            let key = slot
                .stretch(password)?
                .unwrap(&slot.wrapped, &slot.about(*prefix));
            if let Some(key) = key {
                return Ok(Some(Opened {
                    slot: Id(slot.id),
                    line: Id(slot.line),
                    key,
                }));
            }
        }
        Ok(None)
    }

    /// All slots, oldest first. Empty for an unencrypted prefix.
    pub(crate) fn slots(&self) -> Vec<SlotView> {
        match self {
            Self::Plain { .. } => Vec::new(),
            Self::Password { slots, .. } => slots.iter().map(Slot::view).collect(),
        }
    }

    /// Returns a copy with a new slot appended.
    pub(crate) fn with_slot(
        &self,
        opened: &Opened,
        fresh: &FreshSlot,
        line: Id,
        password: &str,
    ) -> Self {
        let mut changed = self.clone();
        if let Self::Password { prefix, slots, .. } = &mut changed {
            let name = SlotName {
                id: fresh.id,
                line: line.0,
                salt: fresh.salt,
            };
            slots.push(Slot::new(*prefix, name, fresh.cost, password, &opened.key));
        }
        changed
    }

    /// Returns a copy with only the slots that match `keep`.
    pub(crate) fn keeping(&self, keep: impl Fn(&SlotView) -> bool) -> Self {
        let mut changed = self.clone();
        if let Self::Password { slots, .. } = &mut changed {
            slots.retain(|slot| keep(&slot.view()));
        }
        changed
    }

    /// Returns a copy that records `old` as its predecessor, so that any reader can write the rollback marker if the
    /// writer crashes first.
    pub(crate) fn replacing(&self, old: &Self) -> Self {
        let mut changed = self.clone();
        if let Self::Password { replaces, .. } = &mut changed {
            *replaces = Some(old.version().0);
        }
        changed
    }

    /// Returns a copy with the opened slot rewrapped under a new salt, with the same id and password. Every change does
    /// this so that keyring bytes never repeat: ETags may be content hashes, and a delayed request could otherwise
    /// match a later version.
    pub(crate) fn rewrapped(&self, opened: &Opened, fresh: &FreshSlot, password: &str) -> Self {
        let mut changed = self.clone();
        if let Self::Password { prefix, slots, .. } = &mut changed {
            for slot in slots.iter_mut().filter(|slot| slot.id == opened.slot.0) {
                let name = SlotName {
                    id: slot.id,
                    line: slot.line,
                    salt: fresh.opener_salt,
                };
                *slot = Slot::new(*prefix, name, fresh.cost, password, &opened.key);
            }
        }
        changed
    }
}

impl SlotView {
    /// The day it was added, as `2026-08-20` in UTC.
    pub fn date(&self) -> Option<String> {
        self.added.map(|UnixTime(ms)| date_text(ms))
    }

    /// `0198c5d2a1b27f3e (added 2026-08-20)`.
    fn text(&self) -> String {
        let id = self.id.to_string();
        match self.date() {
            Some(date) => format!("{} (added {date})", &id[..SLOT_ID_SHOWN]),
            None => id[..SLOT_ID_SHOWN].to_owned(),
        }
    }
}

/// Formats Unix ms as a UTC date such as `2026-08-20`.
fn date_text(ms: u64) -> String {
    UnixTime(ms)
        .to_string()
        .chars()
        .take_while(|it| *it != 'T')
        .collect()
}

impl Slot {
    fn new(
        prefix: [u8; 16],
        name: SlotName,
        cost: KeyringCost,
        password: &str,
        key: &Secret,
    ) -> Self {
        let mut slot = Self {
            id: name.id,
            line: name.line,
            cost,
            salt: name.salt,
            wrapped: Wrapped {
                key: [0; KEY_BYTES],
                tag: [0; 16],
            },
        };
        let slot_key = slot
            .stretch(password)
            .expect("nobody can make an invalid cost");
        slot.wrapped = slot_key.wrap(key, &slot.about(prefix));
        slot
    }

    fn view(&self) -> SlotView {
        SlotView {
            id: Id(self.id),
            line: Id(self.line),
            added: added(self.id),
            memory_kib: self.cost.memory_kib,
            passes: self.cost.passes,
            lanes: self.cost.lanes,
        }
    }

    fn stretch(&self, password: &str) -> Result<Secret, VolumeError> {
        let KeyringCost {
            memory_kib,
            passes,
            lanes,
        } = self.cost;
        let bad = || VolumeError::damaged(KEYRING, "a slot has invalid KDF parameters");
        if memory_kib > COST_MAX.memory_kib || passes > COST_MAX.passes || lanes > COST_MAX.lanes {
            return Err(bad());
        }
        let params = argon2::Params::new(memory_kib, passes, lanes, Some(KEY_BYTES))
            .map_err(|_invalid| bad())?;
        let argon =
            argon2::Argon2::new(argon2::Algorithm::Argon2id, argon2::Version::V0x13, params);
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        argon
            .hash_password_into(password.as_bytes(), &self.salt, &mut key[..])
            .map_err(|_invalid| bad())?;
        Ok(Secret::new(*key))
    }

    /// The associated data for wrapping the prefix key.
    fn about(&self, prefix: [u8; 16]) -> Vec<u8> {
        let mut about = [&b"glidefs 1 slot"[..], &prefix, &self.id, &self.salt].concat();
        for cost in [self.cost.memory_kib, self.cost.passes, self.cost.lanes] {
            about.extend_from_slice(&cost.to_le_bytes());
        }
        about
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> Fresh {
        Fresh {
            prefix: [1; 16],
            slot: [2; 16],
            salt: [3; 16],
            key: Secret::new([4; 32]),
        }
    }

    #[test]
    fn only_the_password_opens_and_every_mismatch_says_what_to_do() {
        let (keyring, keys) = Keyring::new(&fresh(), Some("geheim"), KeyringCost::LEAST);
        let keyring = Keyring::decode(&keyring.encode()).expect("as written");
        let opened = keyring
            .unlock(Some("geheim"))
            .expect("right")
            .expect("keys");
        let keys = keys.expect("made with a password");
        assert_eq!(opened.root_mac.bytes(), keys.root_mac.bytes());
        for (password, word) in [(Some("Geheim"), "wrong password"), (None, "set `enc")] {
            let error = keyring.unlock(password).expect_err("refused").to_string();
            assert!(error.contains(word), "{error}");
        }
        let (plain, none) = Keyring::new(&fresh(), None, KeyringCost::LEAST);
        assert!(none.is_none());
        assert!(plain.unlock(None).expect("plain").is_none());
        let error = plain.unlock(Some("x")).expect_err("plain").to_string();
        assert!(error.contains("not encrypted"), "{error}");
    }

    /// Only the default cost protects a weak password.
    #[test]
    fn a_slot_names_its_cost_and_the_shipped_one_is_that_of_the_docs() {
        for (cost, numbers) in [
            (KeyringCost::default(), [32_768, 3, 1]),
            (KeyringCost::LEAST, [8, 1, 1]),
        ] {
            let (keyring, _) = Keyring::new(&fresh(), Some("x"), cost);
            assert!(keyring.unlock(Some("x")).is_ok(), "{cost:?}");
            let Keyring::Password { slots, .. } = keyring else {
                panic!("a password was given")
            };
            let cost = slots[0].cost;
            assert_eq!([cost.memory_kib, cost.passes, cost.lanes], numbers);
        }
    }

    #[test]
    fn the_id_of_a_slot_tells_its_day_and_a_random_one_does_not() {
        for (ms, day) in [
            (1_735_689_600_000, "2025-01-01"),
            (1_772_236_800_000, "2026-02-28"),
            (1_835_481_599_999, "2028-02-29"),
            (4_102_444_799_999, "2099-12-31"),
        ] {
            let id = slot_id([0xff; 16], UnixTime(ms));
            assert_eq!(added(id), Some(UnixTime(ms)));
            assert_eq!(date_text(ms), day);
        }
        for strange in [[0; 16], [0xff; 16], slot_id([7; 16], UnixTime(1))] {
            assert_eq!(added(strange), None, "{strange:?}");
        }
    }

    #[test]
    fn a_slot_that_would_stop_the_machine_is_refused() {
        let (mut keyring, _) = Keyring::new(&fresh(), Some("x"), KeyringCost::LEAST);
        if let Keyring::Password { slots, .. } = &mut keyring {
            slots[0].cost.memory_kib = u32::MAX;
        }
        let error = keyring.unlock(Some("x")).expect_err("too much");
        assert!(matches!(error, VolumeError::Damaged { .. }), "{error}");
    }

    #[test]
    fn a_data_key_unwraps_for_its_volume_and_id_only() {
        let (_, keys) = Keyring::new(&fresh(), Some("x"), KeyringCost::LEAST);
        let keys = keys.expect("made with a password");
        let data_key = Secret::new([9; 32]);
        let wrapped = keys.wrap([5; 16], [6; 16], &data_key);
        assert!(keys.unwrap([5; 16], [6; 16], &wrapped).is_some());
        assert!(keys.unwrap([7; 16], [6; 16], &wrapped).is_none());
        assert!(keys.unwrap([5; 16], [7; 16], &wrapped).is_none());
    }
}
