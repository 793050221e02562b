//! The rehearsal: a dry-run restore, which reads and verifies a backup and discards the data.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::de::IgnoredAny;

use crate::error::{BackupError, ignore_damage};
use crate::format::{BackupManifest, Layout, Volume};
use crate::gaps::{Claims, Machines};
use crate::packed::catalog::Catalog;
use crate::packed::page::{Group, Page};
use crate::packed::{self, PackId};
use crate::restore::{FirstReplica, ObjectRewriter};
use crate::{ObjectSink, Reader};

#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Number of state records.
    pub records: u64,
    /// Volume bytes, excluding all-zero chunks.
    pub bytes: u64,
    pub claims: Claims,
    pub machines: Machines,
    /// The first error of each damaged volume, by handle. The state has an empty handle.
    pub damage: BTreeMap<String, BackupError>,
    damaged_packs: BTreeSet<PackId>,
}

impl VerifyReport {
    /// Describes the damage, with one line for each volume.
    #[must_use]
    pub fn describe_damage(&self) -> Vec<String> {
        let describe = |(handle, error): (&String, &BackupError)| match handle.as_str() {
            "" => format!("the cluster state: {error}"),
            _ => format!("{}: {error}", self.claims.describe(handle)),
        };
        self.damage.iter().map(describe).collect()
    }

    /// Marks the damaged packs in the bucket, so that the next backup uploads their chunks again.
    pub async fn mark_damaged_packs(&self, store: &dyn ObjectSink) -> Result<(), BackupError> {
        for pack in &self.damaged_packs {
            store.put(&pack.name_under(packed::DAMAGED), Bytes::new()).await?;
        }
        Ok(())
    }

    /// Records damage, and passes on other errors.
    fn record(&mut self, handle: &str, error: BackupError) -> Result<(), BackupError> {
        if !error.is_damage() {
            return Err(error);
        }
        // A pack that is missing needs no mark, and may be put back.
        if let BackupError::Damaged(name) = &error {
            self.damaged_packs.extend(PackId::parse(packed::PACKS, name));
        }
        self.damage.entry(handle.to_owned()).or_insert(error);
        Ok(())
    }
}

impl Reader<'_> {
    /// Verifies a whole backup, and fails with an error that a restore would meet.
    pub async fn rehearse(&self, root: &BackupManifest) -> Result<VerifyReport, BackupError> {
        let mut report = self.verify(root, 0).await?;
        match report.damage.pop_first() {
            Some((_, error)) => Err(error),
            None => Ok(report),
        }
    }

    /// Lists the backups that refer to a pack which is missing, marked as damaged, or damaged according to `report`.
    pub async fn list_affected(&self, report: &VerifyReport) -> Result<Vec<String>, BackupError> {
        let catalog = Catalog::load(self.storage).await?;
        let is_broken = |group: &Group| {
            catalog.find_complete(group).is_none() || report.damaged_packs.contains(&group.pack)
        };
        let mut verdicts = BTreeMap::new();
        let mut affected = Vec::new();
        for name in self.names().await? {
            let root = ignore_damage(self.root(Some(&name)).await)?;
            let mut is_affected = root.is_none();
            for id in root
                .filter(|root| root.layout == Layout::Packed)
                .iter()
                .flat_map(BackupManifest::list_pages)
            {
                if let Entry::Vacant(slot) = verdicts.entry(id) {
                    let page =
                        ignore_damage(self.decode::<Page>(id.name_under(packed::PAGES)).await)?;
                    slot.insert(page.is_none_or(|page| page.groups.iter().any(is_broken)));
                }
                is_affected |= verdicts[&id];
            }
            affected.extend(is_affected.then_some(name));
        }
        Ok(affected)
    }

    /// Finds all damage in the state, and in the volume data that was uploaded after the revision `verified`; 0
    /// selects all. Older packs are not read, and only have to be in the bucket's listing.
    pub async fn verify(
        &self,
        root: &BackupManifest,
        verified: u64,
    ) -> Result<VerifyReport, BackupError> {
        let mut report = VerifyReport::default();
        if let Err(error) = self.verify_state(root, &mut report).await {
            // The state has no volume handle.
            report.record("", error)?;
            // Other packs of the state may be damaged too. It is stored like a volume, but has no size limit.
            let state = Volume {
                pages: root.state.clone(),
                layout: root.layout,
                bytes: u64::MAX,
                ..Volume::default()
            };
            self.verify_volume(&state, 0, &mut report).await?;
        }
        if verified > 0 && root.layout == Layout::Packed {
            let mut catalog = Catalog::load(self.storage).await?;
            for volume in &root.volumes {
                catalog
                    .require(*self, volume)
                    .await
                    .or_else(|error| report.record(&volume.handle, error))?;
            }
        }
        for volume in &root.volumes {
            let chunks = self.verify_volume(volume, verified, &mut report).await?;
            if verified == 0 && chunks != volume.chunks {
                report.record(
                    &volume.handle,
                    BackupError::Inconsistent(format!(
                        "found {chunks} chunks, expected {}",
                        volume.chunks
                    )),
                )?;
            }
        }
        Ok(report)
    }

    /// Reads the backup's cluster state, and checks that each record could be restored and that their number is the
    /// manifest's.
    async fn verify_state(
        &self,
        root: &BackupManifest,
        report: &mut VerifyReport,
    ) -> Result<(), BackupError> {
        let places =
            root.volumes.iter().map(|volume| (volume.node.clone(), volume.node.clone())).collect();
        let rewriter = ObjectRewriter::new(root, &places, FirstReplica::Written);
        let mut state = self.state(root);
        while let Some(records) = state.try_next().await? {
            report.claims.add(&records);
            report.machines.add(&records);
            for (key, value) in records {
                if key.starts_with("/registry/")
                    && serde_json::from_slice::<IgnoredAny>(&value).is_err()
                {
                    return Err(BackupError::Inconsistent(format!("{key} is not valid JSON")));
                }
                rewriter.rewrite(key, value)?;
                report.records = report.records.saturating_add(1);
            }
        }
        if report.records != root.records {
            return Err(BackupError::Inconsistent(format!(
                "found {} records, expected {}",
                report.records, root.records
            )));
        }
        Ok(())
    }

    /// Reads a volume's chunks, records damage in `report`, and returns the number of intact chunks. Skips the packs up
    /// to the revision `verified`, unless that is 0.
    async fn verify_volume(
        &self,
        volume: &Volume,
        verified: u64,
        report: &mut VerifyReport,
    ) -> Result<u64, BackupError> {
        let mut batches = match volume.layout {
            Layout::Loose => self.batches(volume, 0),
            Layout::Packed => packed::read::read_batches(*self, volume.pages.clone(), 0, verified),
        };
        let mut count = 0_u64;
        while let Some(batch) = batches.next().await {
            let chunks = match batch {
                Ok(batch) => batch.chunks,
                Err(error) => {
                    report.record(&volume.handle, error)?;
                    continue;
                }
            };
            for (offset, data) in chunks {
                if offset.saturating_add(data.len() as u64) > volume.bytes {
                    report.record(
                        &volume.handle,
                        BackupError::Inconsistent("a volume has data beyond its end".to_owned()),
                    )?;
                }
                report.bytes = report.bytes.saturating_add(data.len() as u64);
                count = count.saturating_add(1);
            }
        }
        Ok(count)
    }
}
