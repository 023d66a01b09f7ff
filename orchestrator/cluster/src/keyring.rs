//! The keys that encrypt secrets in the cluster state. The Raft log holds them only encrypted for each node's own key.

use std::io;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use serde::{Deserialize, Serialize};

use super::identity::Authority;

const FILE: &str = "node.key";
/// No plain secret starts with this, because only the prefix of a binary secret has a NUL.
const SEALED: &str = "\0sealed:";

type Key = [u8; 32];

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Keyring {
    /// The last key encrypts new secrets. Earlier keys only decrypt.
    pub keys: Vec<Key>,
    /// The CA of the latest rotation.
    pub authority: Option<Authority>,
}

pub(crate) fn is_sealed(text: &str) -> bool {
    text.starts_with(SEALED)
}

impl Keyring {
    pub(super) fn add_key(&mut self) {
        self.keys.push(random());
    }

    pub fn seal(&self, text: &str) -> Option<String> {
        Some(format!(
            "{SEALED}{}",
            encrypt(self.keys.last()?, text.as_bytes())
        ))
    }

    /// Text that an older release stored is returned as it is.
    pub fn open(&self, text: &str) -> Option<String> {
        let Some(sealed) = text.strip_prefix(SEALED) else {
            return Some(text.to_owned());
        };
        String::from_utf8(
            self.keys
                .iter()
                .rev()
                .find_map(|key| decrypt(key, sealed))?,
        )
        .ok()
    }

    /// `RECIPIENT EPHEMERAL CIPHERTEXT`: only the holder of the recipient's private key can read it.
    pub(super) fn copy_for(&self, public_key: &str) -> Option<String> {
        let ephemeral = NodeKey::from_seed(&random::<32>())?;
        let header = format!("{public_key} {}", ephemeral.public);
        Some(format!(
            "{header} {}",
            encrypt(
                &ephemeral.agree(public_key, &header)?,
                &serde_json::to_vec(self).ok()?
            )
        ))
    }
}

/// A node's X25519 key pair.
pub struct NodeKey {
    private: PrivateKey,
    pub(super) public: String,
}

impl NodeKey {
    pub fn load_or_create(data: &Path) -> io::Result<Self> {
        let path = data.join(FILE);
        if !path.try_exists()? {
            orchestrator_runtime::program::write_private(&path, &BASE64.encode(random::<32>()))?;
            std::fs::File::open(data)?.sync_all()?;
        }
        let seed = BASE64
            .decode(std::fs::read_to_string(path)?.trim())
            .unwrap_or_default();
        Self::from_seed(&seed).ok_or_else(|| {
            io::Error::other(format!(
                "{FILE} is damaged; restore it, or delete it if another node is running"
            ))
        })
    }

    fn from_seed(seed: &[u8]) -> Option<Self> {
        let private = PrivateKey::from_private_key(&X25519, seed).ok()?;
        Some(Self {
            public: BASE64.encode(private.compute_public_key().ok()?),
            private,
        })
    }

    pub(super) fn open(&self, copy: &str) -> Option<Keyring> {
        let (header, ciphertext) = copy.rsplit_once(' ')?;
        serde_json::from_slice(&decrypt(
            &self.agree(header.split_once(' ')?.1, header)?,
            ciphertext,
        )?)
        .ok()
    }

    fn agree(&self, peer: &str, header: &str) -> Option<Key> {
        let peer = UnparsedPublicKey::new(&X25519, BASE64.decode(peer).ok()?);
        agreement::agree(&self.private, peer, (), |shared| {
            Ok(blake3::derive_key(
                "blixard 1 keyring copy",
                &[shared, header.as_bytes()].concat(),
            ))
        })
        .ok()
    }
}

fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("32 bytes"))
}

fn encrypt(key: &Key, plain: &[u8]) -> String {
    let (nonce, mut bytes) = (random::<NONCE_LEN>(), plain.to_vec());
    cipher(key)
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::empty(),
            &mut bytes,
        )
        .expect("far below the size limit of GCM");
    BASE64.encode([&nonce[..], &bytes].concat())
}

fn decrypt(key: &Key, text: &str) -> Option<Vec<u8>> {
    let mut bytes = BASE64.decode(text).ok()?;
    let (nonce, rest) = bytes.split_first_chunk_mut()?;
    Some(
        cipher(key)
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest)
            .ok()?
            .to_vec(),
    )
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a random source");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_recipient_opens_secrets_and_an_old_copy_cannot_open_new_ones() {
        let [ours, theirs] = [1, 2].map(|it| NodeKey::from_seed(&[it; 32]).unwrap());
        let mut keyring = Keyring::default();
        keyring.add_key();
        let (sealed, copy) = (
            keyring.seal("password").unwrap(),
            keyring.copy_for(&ours.public).unwrap(),
        );
        assert!(is_sealed(&sealed) && !sealed.contains("password"));
        assert!(theirs.open(&copy).is_none());
        let old = ours.open(&copy).unwrap();
        keyring.add_key();
        assert_eq!(
            [&old, &keyring].map(|it| it.open(&sealed).unwrap()),
            ["password"; 2]
        );
        assert_eq!(old.open(&keyring.seal("new").unwrap()), None);
    }
}
