//! Unit tests of store encryption keys and encrypted data.

use futures::executor::block_on;
use proptest::prelude::*;

use super::*;
use crate::disk::memory::MemoryDisk;
use crate::format::{Frame, v1, v2};

const SYSTEM: Encryption = Encryption { random: Encryption::system_random, begins_seconds: None };

/// Opens a disk's keys, creating one if needed.
pub(crate) fn keys(disk: &MemoryDisk) -> Arc<Keys> {
    let keys = block_on(Keys::open(disk, Some(SYSTEM))).unwrap();
    if keys.current().is_none() {
        block_on(keys.add(0, 0, true)).unwrap();
    }
    Arc::new(keys)
}

fn secret(keys: &Keys) -> [u8; 32] {
    keys.current().unwrap().stored.secret
}

fn has(disk: &MemoryDisk, secret: [u8; 32]) -> bool {
    disk.contents(NAME).unwrap().windows(32).any(|window| window == secret)
}

#[test]
fn previous_key_is_kept_until_erased_and_then_leaves_no_trace_on_disk() {
    let disk = MemoryDisk::new();
    let first = keys(&disk);
    let former = secret(&first);
    block_on(first.add(7, 100, false)).unwrap();
    block_on(first.add(9, 200, false)).unwrap();
    let disk = disk.after_power_cut();
    let again = keys(&disk);
    assert_eq!(again.status(), Some(KeyStatus { number: 7, made_seconds: 100, alone: false }));
    assert!(again.numbered(1).is_some() && has(&disk, former));
    block_on(again.erase_previous()).unwrap();
    let disk = disk.after_power_cut();
    assert!(!has(&disk, former) && has(&disk, secret(&again)));
    assert!(keys(&disk).status().unwrap().alone);
}

#[test]
fn key_file_survives_one_corrupt_slot_but_not_two() {
    let disk = MemoryDisk::new();
    let kept = secret(&keys(&disk));
    let flip = |places: &[usize]| {
        let mut bytes = disk.contents(NAME).unwrap();
        places.iter().for_each(|place| bytes[place * 4096 + 20] ^= 1);
        disk.set_contents(NAME, bytes);
    };
    let syncs_of_a_start = || {
        let before = disk.syncs();
        assert_eq!(secret(&keys(&disk)), kept);
        disk.syncs() - before
    };
    let usual = syncs_of_a_start();
    for place in [0, 1] {
        flip(&[place]);
        assert_eq!(syncs_of_a_start(), usual + 1, "only the damaged place is written");
    }
    flip(&[0, 1]);
    let refused = block_on(Keys::open(&disk, Some(SYSTEM)));
    assert!(matches!(refused, Err(StoreError::Damaged { .. })));
}

#[test]
fn erase_overwrites_keys_in_place() {
    let disk = MemoryDisk::new();
    keys(&disk);
    let blocks = block_on(disk.open(NAME)).unwrap().unwrap();
    block_on(erase(&disk)).unwrap();
    assert_eq!(block_on(blocks.read(0, 10_000)).unwrap(), vec![0; 8192]);
    assert!(block_on(disk.after_power_cut().list()).unwrap().is_empty());
}

#[test]
fn entry_ciphertext_is_unique_and_needs_its_key() {
    let (disk, content) = (MemoryDisk::new(), content());
    let (one, restarted, other) = (keys(&disk), keys(&disk), keys(&MemoryDisk::new()));
    let [first, second, third] =
        [&one, &one, &restarted].map(|keys| keys.current().unwrap().encrypt_entry(&content));
    assert!(first != second && first != third && second != third);
    let entry = v3::Entry { durable: 0, key: 1, content: first };
    assert_eq!(other.decrypt_entry(entry.clone()), None);
    assert_eq!(restarted.decrypt_entry(entry), Some(content));
}

fn content() -> v3::Content {
    let compact = v1::Payload::Command(v1::Command::Compact { before: 99 });
    (v1::Position { term: 4, index: 41 }, v2::Payload::First(compact))
}

/// Uses fixed randomness to pin the cipher, nonces and associated data as well as the framing.
#[test]
fn encrypted_data_in_format_v3_decodes() {
    use crate::format::golden::{check, check_bytes};
    let random = |bytes: &mut [u8]| {
        bytes.fill(7);
        Ok(())
    };
    let disk = MemoryDisk::new();
    let keys = block_on(Keys::open(&disk, Some(Encryption { random, ..SYSTEM }))).unwrap();
    block_on(keys.add(3, 1_800_000_000, true)).unwrap();
    block_on(keys.add(0, 1_900_000_000, false)).unwrap();
    let written = disk.contents(NAME).unwrap();
    check("keys-3", &Frame::read(&written).unwrap().decode::<v3::Keys>().unwrap());
    let encrypted = keys.current().unwrap().encrypt_entry(&content());
    check("entry-3", &v3::Entry { durable: 1234, key: 4, content: encrypted });
    block_on(async {
        let (file, _) = keys.begin_file(disk.create("file").await.unwrap()).await.unwrap();
        file.write(0, Bytes::from_static(b"a snapshot")).await.unwrap();
    });
    check_bytes("encrypted-file-3", &disk.contents("file").unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn encrypted_file_round_trips_up_to_first_corrupt_block(
        parts in prop::collection::vec(prop_oneof![0..10_000usize, Just(4096)], 1..6),
        (offset, length, flipped) in (0..30_000usize, 0..30_000usize, any::<prop::sample::Index>()),
    ) {
        let (disk, mut clear) = (MemoryDisk::new(), Vec::new());
        let keys = keys(&disk);
        let (file, _) = block_on(keys.begin_file(block_on(disk.create("f")).unwrap())).unwrap();
        for part in parts {
            let bytes: Vec<u8> = (clear.len()..).take(part).map(|at| (at % 251) as u8).collect();
            block_on(file.write(clear.len() as u64, bytes.clone().into())).unwrap();
            clear.extend(bytes);
        }
        let open = || block_on(keys.open_file(block_on(disk.open("f")).unwrap().unwrap())).unwrap().0;
        prop_assert_eq!(block_on(open().length()).unwrap(), clear.len() as u64);
        let wanted = &clear[offset.min(clear.len())..(offset + length).min(clear.len())];
        prop_assert_eq!(block_on(open().read(offset as u64, length)).unwrap(), wanted);
        prop_assume!(!clear.is_empty());
        let mut written = disk.contents("f").unwrap();
        let at = flipped.index(written.len() - 64);
        written[64 + at] ^= 1;
        disk.set_contents("f", written);
        let sound = at / (4096 + OVERHEAD_BYTES) * 4096;
        prop_assert_eq!(block_on(open().read(0, 100_000)).unwrap(), &clear[..sound]);
    }
}
