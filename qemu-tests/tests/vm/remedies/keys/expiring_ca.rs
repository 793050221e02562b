//! The remedy for a cluster CA that expires. A new CA never does, so the test puts such a one into a backup.

use std::fs::{self, File};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use podium_backup::archive::{self, Archive};
use podium_backup::{BackupError, Key, ObjectSink, Reader, Writer};
use podium_qemu_tests::scenario::{Quote, Rig, native_options};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::json;

use super::kubeconfig::check_current_ca;
use super::restore::{RESTORE, back_up_and_reinstall};
use super::workstation::Workstation;

struct ArchiveBytes(Mutex<Vec<u8>>);

impl ObjectSink for ArchiveBytes {
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>> {
        let length = (sealed.len() as u32).to_le_bytes();
        let entry = [&[name.len() as u8], &length[..], name.as_bytes(), &sealed].concat();
        self.0.lock().expect("no panic").extend(entry);
        Box::pin(async { Ok(()) })
    }
}

/// Returns the record of a CA that has a month left.
fn build_expiring_ca() -> anyhow::Result<Bytes> {
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::new(Vec::new())?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.not_after = (std::time::SystemTime::now() + Duration::from_hours(30 * 24)).into();
    let certificate = parameters.self_signed(&key)?.pem();
    Ok(json!({"key": key.serialize_pem(), "certificate": certificate}).to_string().into())
}

async fn replace_ca(workstation: &Workstation) -> anyhow::Result<()> {
    let path = workstation.path("cluster.backup");
    let key = Key::parse(&fs::read(workstation.path("backup.key"))?)?;
    let reader = Reader { key: &key, storage: &Archive::open(File::open(&path)?)? };
    let mut root = reader.root(None).await?;
    let mut records = reader.state(&root).try_concat().await?;
    let authority = records.iter_mut().find(|(key, _)| key == "/podium/authority");
    authority.context("no CA")?.1 = build_expiring_ca()?;

    let sink = ArchiveBytes(Mutex::new(archive::MAGIC.to_vec()));
    let mut writer = Writer::new(&key, &sink);
    root.records = 0;
    writer.state(&mut root, records.into_iter()).await?;
    writer.finish(&root).await?;
    let entries = sink.0.lock().expect("no panic").clone();
    Ok(fs::write(path, [entries, archive::end("")].concat())?)
}

pub(super) fn rotate() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("keys-expiring", 1)?)?;
    let original = Workstation::new(rig)?;
    let target = back_up_and_reinstall(rig, &original)?;
    tokio::runtime::Builder::new_current_thread().build()?.block_on(replace_ca(&target))?;
    target.podium(RESTORE)?;
    let quote = Quote("Run `podium key rotate ca`. This finding remains");
    let advice =
        rig.until("the finding", |_| quote.find_in_refusal(target.podium("why")).map(Some))?;
    target.follow(&advice)?;
    check_current_ca(&target)?;
    // The old CA would otherwise be retired only after its grace period.
    target.podium("key rotate ca --now")?;
    rig.until("the finding to be gone", |_| target.podium("why").map(|_| Some(())))?;
    check_current_ca(&target)
}
