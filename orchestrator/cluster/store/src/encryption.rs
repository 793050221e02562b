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
    written: v3::Key,
    cipher: LessSafeKey,
    next_nonce: Mutex<u128>,
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.written.fmt(formatter)
    }
}

impl Key {
    fn new(written: v3::Key, encryption: &Encryption) -> io::Result<Arc<Self>> {
        let mut first = [0; 16];
        (encryption.random)(&mut first)?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, &written.secret);
        let cipher = LessSafeKey::new(key.expect("a key of this cipher has 32 bytes"));
        Ok(Arc::new(Self { written, cipher, next_nonce: Mutex::new(u128::from_le_bytes(first)) }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.written.number
    }

    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut next = self.next_nonce.lock_unpoisoned();
        *next = next.wrapping_add(1);
        let bytes = next.to_le_bytes();
        std::array::from_fn(|at| bytes[at])
    }

    /// Encrypts `clear` with `place` as associated data, and appends the result to `out`.
    pub(crate) fn encrypt(&self, place: &[u8], clear: &[u8], out: &mut Vec<u8>) {
        let nonce = self.nonce();
        out.reserve(clear.len() + OVERHEAD_BYTES);
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(clear);
        let (nonce, place) = (Nonce::assume_unique_for_key(nonce), Aad::from(place));
        let tag = self.cipher.seal_in_place_separate_tag(nonce, place, &mut out[start..]);
        out.extend_from_slice(tag.expect("a frame is far below 256 GiB").as_ref());
    }

    /// Decrypts in place. Returns `None` if authentication with this key and the associated data `place` fails.
    pub(crate) fn decrypt<'a>(&self, place: &[u8], bytes: &'a mut [u8]) -> Option<&'a [u8]> {
        let (nonce, rest) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        self.cipher.open_in_place(nonce, Aad::from(place), rest).ok().map(|clear| &*clear)
    }

    /// Encrypts the content of a log entry.
    pub(crate) fn encrypt_entry(&self, content: &v3::Content) -> Bytes {
        let clear = postcard::to_extend(content, Vec::new());
        let mut out = Vec::new();
        self.encrypt(ENTRY, &clear.expect("writing to memory does not fail"), &mut out);
        out.into()
    }
}

/// The associated data of all log entries. It can be constant, because each entry contains its own position.
const ENTRY: &[u8] = b"entry";

/// A member's key ring. The default has encryption disabled.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    encryption: Option<Encryption>,
    held: Mutex<Option<KeyState>>,
    /// The key file, locked while the keys change.
    file: futures::lock::Mutex<Option<Arc<dyn DiskFile>>>,
}

#[derive(Debug, Clone)]
struct KeyState {
    written: v3::Keys,
    current: Arc<Key>,
    former: Option<Arc<Key>>,
}

impl KeyState {
    fn new(written: v3::Keys, encryption: &Encryption) -> io::Result<Self> {
        let former = match &written.former {
            v3::PreviousKey::Key(key) => Some(Key::new(key.clone(), encryption)?),
            v3::PreviousKey::Gone | v3::PreviousKey::Clear => None,
        };
        Ok(Self { current: Key::new(written.current.clone(), encryption)?, former, written })
    }
}

impl Keys {
    /// Loads the keys and repairs the key file.
    pub(crate) async fn open(
        disk: &dyn Disk,
        encryption: Option<Encryption>,
    ) -> Result<Self, StoreError> {
        let Some(encryption) = encryption else { return Ok(Self::default()) };
        let (file, written) =
            two_slot_file::open(disk, NAME, |keys: &v3::Keys| keys.sequence).await?;
        let keys = Self { encryption: Some(encryption), ..Self::default() };
        if let Some(written) = written {
            let failed = |error| StoreError::disk("repairing the key file", error);
            two_slot_file::repair(&*file, place(&written)).await.map_err(failed)?;
            *keys.held() = Some(KeyState::new(written, &encryption).map_err(failed)?);
        }
        *keys.file.lock().await = Some(file);
        Ok(keys)
    }

    fn held(&self) -> MutexGuard<'_, Option<KeyState>> {
        self.held.lock_unpoisoned()
    }

    /// Returns the key for new writes.
    pub(crate) fn current(&self) -> Option<Arc<Key>> {
        self.held().as_ref().map(|held| held.current.clone())
    }

    pub(crate) fn status(&self) -> Option<KeyStatus> {
        self.held().as_ref().map(|KeyState { written, .. }| KeyStatus {
            number: written.current.number,
            made_seconds: written.current.made_seconds,
            alone: written.former == v3::PreviousKey::Gone,
        })
    }

    fn numbered(&self, number: u64) -> Option<Arc<Key>> {
        let held = self.held();
        let held = held.as_ref()?;
        held.former.iter().chain([&held.current]).find(|key| key.number() == number).cloned()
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
        let stored_keys = self.held().as_ref().map(|held| held.written.clone());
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
        let written = self.held().as_ref().map(|held| held.written.clone());
        let (Some(file), Some(encryption), Some(written)) = (&*file, &self.encryption, written)
        else {
            return Ok(());
        };
        self.persist(&**file, v3::Keys { former: v3::PreviousKey::Gone, ..written }, encryption)
            .await
    }

    async fn persist(
        &self,
        file: &dyn DiskFile,
        mut written: v3::Keys,
        encryption: &Encryption,
    ) -> io::Result<()> {
        written.sequence = written.sequence.saturating_add(1);
        let held = KeyState::new(written, encryption)?;
        two_slot_file::save(file, place(&held.written)).await?;
        *self.held() = Some(held);
        Ok(())
    }
}

/// Encodes the keys, padded to fill a slot of the key file, so that no part of an earlier, longer frame survives.
fn place(written: &v3::Keys) -> Bytes {
    let mut frame = format::to_vec(written);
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
