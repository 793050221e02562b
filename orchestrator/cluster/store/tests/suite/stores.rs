//! On-disk compatibility tests: every later version must open and keep using the stores written by released versions.
//!
//! `tests/golden/stores` has one directory per feature level (store format version). Setting `PODIUM_WRITE_GOLDEN` writes the offered
//! level's directory if it is missing. Existing ones never change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use podium_store::disk::memory::MemoryDisk;
use podium_store::{
    Config, Disk, FeatureLevel, Guard, MemberId, NoTransport, Operation, StoreHandle, Transaction,
    TransactionId,
};

use crate::cluster::{
    TokioStore, committed, config, eventually, member, put, put_one, small_log, text, transaction,
    write,
};

/// Fixtures omit the preallocated trailing zeros. This many are restored on load.
const RESERVED_BYTES: usize = 4096;
/// This file ends with its checksum and has no padding.
const SNAPSHOT: &str = "snapshot";

fn folder() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "tests", "golden", "stores"].iter().collect()
}

async fn open(disk: &MemoryDisk) -> TokioStore {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let config = Config { log: small_log(), ..config(MemberId(1)) };
    TokioStore::open(config, disk, Arc::new(NoTransport)).await.unwrap()
}

/// The contents of every fixture store.
fn content() -> BTreeMap<String, String> {
    let written = (0..30).map(|number| (format!("/k/{}", number % 10), format!("value-{number}")));
    let mut content: BTreeMap<_, _> = written.collect();
    content.remove("/k/3");
    content.insert("/limited".to_owned(), "1".to_owned());
    content
}

/// Builds a store with a snapshot and a later log, both with all record kinds.
async fn make(disk: &MemoryDisk) {
    let store = open(disk).await;
    store.initialise(vec![member(1)]).await.unwrap();
    eventually("the level", || store.status().feature_level == FeatureLevel::OFFERED).await;
    for number in 0..30 {
        if number == 20 {
            store.snapshot().await.unwrap();
        }
        write(&store, &format!("/k/{}", number % 10), &format!("value-{number}")).await;
    }
    let limited = transaction(vec![Guard::Bytes(1 << 20)], vec![put("/limited", "1")]);
    committed(store.submit(limited).await.unwrap());
    let refused = transaction(vec![Guard::Absent("/limited".into())], vec![put("/limited", "2")]);
    store.submit(refused).await.unwrap();
    let delete = Operation::Delete { key: "/k/3".into() };
    committed(store.submit(transaction(Vec::new(), vec![delete])).await.unwrap());
    store.shutdown().await;
}

async fn save(disk: &MemoryDisk, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for name in disk.list().await.unwrap() {
        let mut bytes = disk.contents(&name).unwrap();
        if name != SNAPSHOT {
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            bytes.truncate(end);
        }
        std::fs::write(to.join(&name), bytes).unwrap();
    }
}

fn load(from: &Path) -> MemoryDisk {
    let disk = MemoryDisk::new();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        let (name, mut bytes) =
            (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap());
        if name != SNAPSHOT {
            bytes.resize(bytes.len() + RESERVED_BYTES, 0);
        }
        disk.set_contents(&name, bytes);
    }
    disk
}

/// Builds a write whose ID is in no fixture, since each test process counts IDs from one.
fn another(key: &str, value: &str) -> Transaction {
    let write = put_one(key, value);
    Transaction { id: TransactionId(u128::MAX - write.id.0), ..write }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_of_all_released_versions_open_and_accept_writes() {
    let own = folder().join(match FeatureLevel::OFFERED {
        // Named after the release that wrote it.
        FeatureLevel::BYTE_LIMIT => "0.1.0".to_owned(),
        FeatureLevel(level) => format!("level-{level}"),
    });
    if !own.exists() && std::env::var_os("PODIUM_WRITE_GOLDEN").is_some() {
        let disk = MemoryDisk::new();
        make(&disk).await;
        save(&disk, &own).await;
    }
    assert!(own.exists(), "{} is missing: run with PODIUM_WRITE_GOLDEN=1", own.display());
    for version in std::fs::read_dir(folder()).unwrap() {
        let (version, mut expected) = (version.unwrap().path(), content());
        let disk = load(&version);
        // The second round opens data written by this version.
        for round in ["one", "two"] {
            let store = open(&disk).await;
            let view = store.read().await.unwrap();
            let held = view.range("").map(|it| (it.key.to_string(), text(&it.value)));
            assert!(held.eq(expected.clone()), "{}, opened {round}", version.display());
            committed(store.submit(another("/new", round)).await.unwrap());
            expected.insert("/new".to_owned(), round.to_owned());
            store.shutdown().await;
        }
    }
}
