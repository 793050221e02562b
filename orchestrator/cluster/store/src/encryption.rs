//! Encryption at rest for the store: each Raft member encrypts its log and snapshots with its own keys
//! (ChaCha20-Poly1305, RFC 8439). The diagram shows a key rotation.
//!
//! ```text
//!   one key ── a new key is durable ──► two keys: all writes use the new one
//!      ▲                                  │ start a new log segment, take a snapshot, remove the old segments
//!      └──── overwrite the old key ◄──────┘ (`store::key_rotation`)
//! ```
//!
//! Keys never leave the member's disk; replicated data is protected only by the transport. The keys are stored in one
//! small file that is overwritten in place, so erasing a key also makes freed disk blocks unreadable. The underlying
//! disk protects that file against theft (docs/security/encryption-at-rest.md).
//!
//! Invariants: a key is durable before it is used. It is overwritten only when no live file needs it. No nonce is
//! reused, because each process counts up from a random one.

pub(crate) mod file;

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use podium_std_ext::MutexExt as _;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::format::{self, v3};
use crate::two_slot_file::{self, SLOT_BYTES};

const NAME: &str = "keys";
/// Encryption overhead: a leading nonce and a trailing tag.
const OVERHEAD_BYTES: usize = NONCE_LEN + 16;

/// Encryption settings. Without them a member can neither write nor read encrypted data.
#[derive(Debug, Clone, Copy)]
pub struct Encryption {
    /// Source of cryptographic randomness: [`Encryption::system_random`], or the simulator's.
    pub random: fn(&mut [u8]) -> io::Result<()>,
    /// If set, a member with an empty disk creates a key dated at this Unix time before its first write. Otherwise it
    /// writes plaintext, which versions before [`FeatureLevel::ENCRYPTED`](crate::FeatureLevel) can read, until
    /// [`Store::rotate_key`](crate::Store::rotate_key) is called.
    pub begins_seconds: Option<u64>,
}

impl Encryption {
    /// Fills the buffer from the kernel's random number generator.
    pub fn system_random(bytes: &mut [u8]) -> io::Result<()> {
        SystemRandom::new().fill(bytes).map_err(|_| io::Error::other("cannot read random bytes"))
    }
}

/// The status of a member's current encryption key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyStatus {
    /// The key's number, which increases with each rotation.
    pub number: u64,
    /// Creation time, in Unix seconds.
    pub made_seconds: u64,
    /// Whether all files use this key and the previous key is erased.
    pub alone: bool,
}

/// An encryption key, initialised for use.
pub(crate) struct Key {
    stored: v3::Key,
    cipher: LessSafeKey,
    next_nonce: Mutex<u128>,
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stored.fmt(formatter)
    }
}

impl Key {
    fn new(stored: v3::Key, encryption: &Encryption) -> io::Result<Arc<Self>> {
        let mut first = [0; 16];
        (encryption.random)(&mut first)?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, &stored.secret);
        let cipher = LessSafeKey::new(key.expect("a key of this cipher has 32 bytes"));
        Ok(Arc::new(Self { stored, cipher, next_nonce: Mutex::new(u128::from_le_bytes(first)) }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.stored.number
    }

    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut next = self.next_nonce.lock_unpoisoned();
        *next = next.wrapping_add(1);
        let bytes = next.to_le_bytes();
        std::array::from_fn(|at| bytes[at])
    }

    /// Encrypts `plaintext`, authenticates it with `associated_data`, and appends the result to `out`.
    pub(crate) fn encrypt(&self, associated_data: &[u8], plaintext: &[u8], out: &mut Vec<u8>) {
        let nonce = self.nonce();
        out.reserve(plaintext.len() + OVERHEAD_BYTES);
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(plaintext);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let associated_data = Aad::from(associated_data);
        let tag = self.cipher.seal_in_place_separate_tag(nonce, associated_data, &mut out[start..]);
        out.extend_from_slice(tag.expect("a frame is far below 256 GiB").as_ref());
    }

    /// Decrypts in place. Returns `None` if authentication with this key and `associated_data` fails.
    pub(crate) fn decrypt<'a>(
        &self,
        associated_data: &[u8],
        bytes: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (nonce, rest) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        self.cipher
            .open_in_place(nonce, Aad::from(associated_data), rest)
            .ok()
            .map(|plaintext| &*plaintext)
    }

    /// Encrypts the content of a log entry.
    pub(crate) fn encrypt_entry(&self, content: &v3::Content) -> Bytes {
        let plaintext = postcard::to_extend(content, Vec::new());
        let mut out = Vec::new();
        self.encrypt(ENTRY, &plaintext.expect("writing to memory does not fail"), &mut out);
        out.into()
    }
}

/// The associated data of all log entries. It can be constant, because each entry contains its own position.
const ENTRY: &[u8] = b"entry";

/// A member's key ring. The default has encryption disabled.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    encryption: Option<Encryption>,
    state: Mutex<Option<KeyState>>,
    /// The key file, locked while the keys change.
    file: futures::lock::Mutex<Option<Arc<dyn DiskFile>>>,
}

#[derive(Debug, Clone)]
struct KeyState {
    stored: v3::Keys,
    current: Arc<Key>,
    previous: Option<Arc<Key>>,
}

impl KeyState {
    fn new(stored: v3::Keys, encryption: &Encryption) -> io::Result<Self> {
        let previous = match &stored.former {
            v3::PreviousKey::Key(key) => Some(Key::new(key.clone(), encryption)?),
            v3::PreviousKey::Gone | v3::PreviousKey::Clear => None,
        };
        Ok(Self { current: Key::new(stored.current.clone(), encryption)?, previous, stored })
    }
}

impl Keys {
    /// Loads the key ring from the key file. A crash or corruption may have left one of the file's two copies stale or
    /// damaged, so that copy is rewritten from the newest one.
    pub(crate) async fn open(
        disk: &dyn Disk,
        encryption: Option<Encryption>,
    ) -> Result<Self, StoreError> {
        let Some(encryption) = encryption else { return Ok(Self::default()) };
        let (file, stored) =
            two_slot_file::open(disk, NAME, |stored: &v3::Keys| stored.sequence).await?;
        let key_ring = Self { encryption: Some(encryption), ..Self::default() };
        if let Some(stored) = stored {
            let repair_error = |error| StoreError::disk("repairing the key file", error);
            two_slot_file::repair(&*file, encode_slot(&stored)).await.map_err(repair_error)?;
            let state = KeyState::new(stored, &encryption).map_err(repair_error)?;
            *key_ring.lock_state() = Some(state);
        }
        *key_ring.file.lock().await = Some(file);
        Ok(key_ring)
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<KeyState>> {
        self.state.lock_unpoisoned()
    }

    /// Returns the key for new writes.
    pub(crate) fn current(&self) -> Option<Arc<Key>> {
        self.lock_state().as_ref().map(|state| state.current.clone())
    }

    pub(crate) fn status(&self) -> Option<KeyStatus> {
        self.lock_state().as_ref().map(|KeyState { stored, .. }| KeyStatus {
            number: stored.current.number,
            made_seconds: stored.current.made_seconds,
            alone: stored.former == v3::PreviousKey::Gone,
        })
    }

    fn numbered(&self, number: u64) -> Option<Arc<Key>> {
        let state = self.lock_state();
        let state = state.as_ref()?;
        state.previous.iter().chain([&state.current]).find(|key| key.number() == number).cloned()
    }

    /// Decrypts a log entry, or returns `None` if no local key can.
    pub(crate) fn decrypt_entry(&self, entry: v3::Entry) -> Option<v3::Content> {
        let mut bytes = Vec::from(entry.content);
        postcard::from_bytes(self.numbered(entry.key)?.decrypt(ENTRY, &mut bytes)?).ok()
    }

    /// Adds a new current key, numbered at least `min_number`. Does nothing while the previous key still exists.
    /// `is_store_empty` means that there are no files to re-encrypt.
    pub(crate) async fn add(
        &self,
        min_number: u64,
        made_seconds: u64,
        is_store_empty: bool,
    ) -> io::Result<()> {
        let file = self.file.lock().await;
        let (Some(file), Some(encryption)) = (&*file, &self.encryption) else {
            return Err(io::Error::other("encryption is not configured for this member"));
        };
        let stored_keys = self.lock_state().as_ref().map(|state| state.stored.clone());
        let (sequence, next_number, former) = match stored_keys {
            // This is the first key, so any existing files are in plaintext.
            None => {
                (0, 1, if is_store_empty { v3::PreviousKey::Gone } else { v3::PreviousKey::Clear })
            }
            Some(v3::Keys { sequence, current, former: v3::PreviousKey::Gone }) => {
                let Some(next_number) = current.number.checked_add(1) else { return Ok(()) };
                (sequence, next_number, v3::PreviousKey::Key(current))
            }
            Some(_) => return Ok(()),
        };
        let mut current =
            v3::Key { number: next_number.max(min_number), made_seconds, secret: [0; 32] };
        (encryption.random)(&mut current.secret)?;
        self.persist(&**file, v3::Keys { sequence, current, former }, encryption).await
    }

    /// Erases the previous key. No file may still need it.
    pub(crate) async fn erase_previous(&self) -> io::Result<()> {
        let file = self.file.lock().await;
        let stored = self.lock_state().as_ref().map(|state| state.stored.clone());
        let (Some(file), Some(encryption), Some(stored)) = (&*file, &self.encryption, stored)
        else {
            return Ok(());
        };
        self.persist(&**file, v3::Keys { former: v3::PreviousKey::Gone, ..stored }, encryption)
            .await
    }

    async fn persist(
        &self,
        file: &dyn DiskFile,
        mut stored: v3::Keys,
        encryption: &Encryption,
    ) -> io::Result<()> {
        stored.sequence = stored.sequence.saturating_add(1);
        let state = KeyState::new(stored, encryption)?;
        two_slot_file::save(file, encode_slot(&state.stored)).await?;
        *self.lock_state() = Some(state);
        Ok(())
    }
}

/// Encodes the keys, padded to fill a slot of the key file, so that no part of an earlier, longer frame survives.
fn encode_slot(stored: &v3::Keys) -> Bytes {
    let mut frame = format::to_vec(stored);
    frame.resize(SLOT_BYTES as usize, 0);
    frame.into()
}

/// Erases a stopped member's disk. The keys are overwritten first, so that freed blocks are unreadable. Must be
/// repeated if interrupted.
pub async fn erase(disk: &dyn Disk) -> io::Result<()> {
    if let Some(keys) = disk.open(NAME).await? {
        keys.write_synced(0, vec![0; keys.length().await? as usize].into()).await?;
    }
    for name in disk.list().await? {
        disk.remove(&name).await?;
    }
    disk.sync_directory().await
}

#[cfg(test)]
pub(crate) mod tests;
