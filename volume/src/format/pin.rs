//! A pin: an object under a volume's prefix that protects data needed by a fork or reader (rule 20). Pure: bytes to
//! [`Pin`] and back. See `docs/format/pin.md`.

use blockcache::Id;
use serde::{Deserialize, Serialize};

use super::envelope::Envelope;
use super::name::{VOLUMES, VolumeName};
use crate::VolumeError;
use crate::crypto::keys::Secret;

pub(crate) const FORMAT: u16 = 1;

pub(crate) const ENVELOPE: Envelope = Envelope {
    magic: *b"GLIDEPIN",
    known: FORMAT,
    body_bytes_max: 1024,
};

/// The body of a pin. Field order is part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pin {
    /// The fork's future volume id. `name` locates its root.
    pub(crate) child: [u8; 16],
    pub(crate) name: String,
    /// The pinned cut, as epoch and seq. `None` pins the parent cut recorded in the child's root, or everything until
    /// that root exists.
    pub(crate) cut: Option<(u64, u64)>,
    /// The nonce of the tombstone that the child's root will replace. `None` if the name has no root.
    pub(crate) over: Option<[u8; 16]>,
    /// Set if the pin is for a reader instead of a fork. Then `child` is random and `name` is the pinned volume's.
    pub(crate) reader: Option<Reader>,
}

/// The holder of a read pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reader {
    /// For display only.
    pub(crate) host: String,
    /// Unix time by the reader's clock.
    pub(crate) since_ms: u64,
}

/// Longer host names are truncated.
const HOST_BYTES_MAX: usize = 255;

impl Reader {
    pub(crate) fn new(host: &str, since_ms: u64) -> Self {
        let end = host.floor_char_boundary(HOST_BYTES_MAX);
        let host = host[..end].to_owned();
        Self { host, since_ms }
    }
}

/// The object key of `child`'s pin on volume `of`.
pub(crate) fn key(of: &str, child: Id) -> String {
    format!("{VOLUMES}{of}/pins/{child}")
}

impl Pin {
    /// The pin's object key. It uses the child's id because names can be reused, and an earlier child's pin must not be
    /// mistaken for a later one's.
    pub(crate) fn key(&self, of: &str) -> String {
        key(of, Id(self.child))
    }

    pub(crate) fn encode(&self, mac_key: Option<&Secret>) -> Vec<u8> {
        let body = postcard::to_vec(self).expect("plain data always encodes");
        ENVELOPE.seal(FORMAT, &body, mac_key)
    }

    /// Parses and checks a pin that was found under `key`.
    pub(crate) fn decode(
        key: &str,
        bytes: &[u8],
        mac_key: Option<&Secret>,
    ) -> Result<Self, VolumeError> {
        let letter = ENVELOPE.open(key, bytes, mac_key)?;
        let damaged = |what: &str| VolumeError::damaged(key, what);
        let (pin, rest) = postcard::take_from_bytes::<Self>(letter.body)
            .map_err(|_bad| damaged("its body does not decode"))?;
        if !rest.is_empty() {
            return Err(damaged("its body has trailing bytes"));
        }
        if !key.ends_with(&format!("/pins/{}", Id(pin.child))) {
            return Err(damaged("it is the pin of another fork"));
        }
        // The name becomes part of the key of the child's root.
        VolumeName::parse(&pin.name).map_err(|_bad| damaged("invalid fork name"))?;
        Ok(pin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pin() -> Pin {
        Pin {
            child: [7; 16],
            name: "child".to_owned(),
            cut: Some((3, 41)),
            over: Some([9; 16]),
            reader: None,
        }
    }

    #[test]
    fn a_pin_is_read_as_it_was_written_and_only_where_it_belongs() {
        let secret = Secret::new([12; 32]);
        for key in [None, Some(&secret)] {
            let at = pin().key("parent");
            let bytes = pin().encode(key);
            assert_eq!(Pin::decode(&at, &bytes, key).expect("whole"), pin());
            let elsewhere = at.replace("07", "08");
            assert!(Pin::decode(&elsewhere, &bytes, key).is_err());
            for flip in 0..bytes.len() {
                let mut bad = bytes.clone();
                bad[flip] ^= 1;
                assert!(Pin::decode(&at, &bad, key).is_err(), "byte {flip}");
            }
        }
    }
}
