//! Recording of an upgrade: the initial disk and every write until the new version is marked good. It is cached between rounds and
//! recreated when the image changes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::disk::copy_sparse;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::vm::UEFI_VARIABLES;
use podium_local_cluster::write_cache::Rng;
use podium_local_cluster::write_log::WriteLog;
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, image, project};
use podium_qemu_tests::versions::NextVersion;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{CONFIG_MAPS, WORD, WRITTEN};

const NAME: &str = "upgrade-cuts";

/// A recorded upgrade that can be replayed up to any write.
pub(crate) struct Recording {
    folder: PathBuf,
    about: RecordingInfo,
    log: WriteLog,
    /// Number of log entries already applied to the scratch disk.
    written: usize,
}

/// Metadata stored with the disk and the log.
#[derive(Debug, Serialize, Deserialize)]
struct RecordingInfo {
    /// The image's digest.
    image: String,
    /// Log length at the time the new image was uploaded.
    from: usize,
    /// The states already booted, with their case number and booted version.
    booted: BTreeMap<String, (u64, String)>,
}

/// One possible disk state after power loss.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PowerCut {
    /// Number of log entries before the cut.
    pub(crate) point: usize,
    /// An unflushed write that is lost although later writes persist.
    pub(crate) lost: Option<usize>,
}

impl Recording {
    /// Opens the cached recording, or creates one.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let folder = layout()?.cluster().join("recording");
        let digest = OsImage::open(&image()?)?.digest()?;
        let known = fs::read_to_string(folder.join("about.json")).ok();
        let known = known.and_then(|text| serde_json::from_str::<RecordingInfo>(&text).ok());
        let about = match known.filter(|about| about.image == digest) {
            Some(about) => about,
            None => {
                println!("an upgrade is recorded");
                make(digest)?
            }
        };
        let log = WriteLog::open(&folder.join("log"))?;
        let recording = Self { folder, about, log, written: usize::MAX };
        println!("{} writes and flushes from the order to the blessing", recording.points());
        Ok(recording)
    }

    fn points(&self) -> usize {
        self.log.entries().len() - self.about.from
    }

    /// Maps a case to a cut. Each point has two cases: all writes persist, or one unflushed write is lost.
    pub(crate) fn cut(&self, case: u64) -> anyhow::Result<PowerCut> {
        let point = self.about.from + 1 + usize::try_from(case / 2)? % self.points();
        let entries = self.log.entries();
        let may_be_lost = |at: &usize| entries[*at].sectors > 0 && !entries[*at].is_forced();
        let candidates: Vec<usize> =
            self.log.unflushed(point).filter(may_be_lost).filter(|_| case % 2 == 1).collect();
        let count = candidates.len() as u64;
        let chosen = (count > 0).then(|| Rng::new(case).below(count));
        let lost = chosen.and_then(|at| candidates.get(usize::try_from(at).ok()?)).copied();
        Ok(PowerCut { point, lost })
    }

    /// Builds the disk as it would be after the cut.
    pub(crate) fn disk_after(&mut self, cut: PowerCut) -> anyhow::Result<PathBuf> {
        let (scratch, disk) = (self.folder.join("scratch.raw"), self.folder.join("cut.raw"));
        let later = self.log.unflushed(cut.point);
        if self.written > later.start {
            copy_sparse(&self.folder.join("disk.raw"), &scratch)?;
            self.written = 0;
        }
        let file = File::options().write(true).open(&scratch)?;
        self.log.repeat_all(self.written..later.start, &file)?;
        self.written = later.start;
        copy_sparse(&scratch, &disk)?;
        let file = File::options().write(true).open(&disk)?;
        self.log.repeat_all(later.filter(|entry| Some(*entry) != cut.lost), &file)?;
        Ok(disk)
    }

    /// Returns a scratch location for a copy of STATE.
    pub(crate) fn room(&self) -> anyhow::Result<tempfile::TempDir> {
        Ok(tempfile::tempdir_in(&self.folder)?)
    }

    pub(crate) fn has_booted(&self, state: &str) -> bool {
        self.about.booted.contains_key(state)
    }

    pub(crate) fn note(&mut self, state: String, case: u64, version: &str) -> anyhow::Result<()> {
        self.about.booted.insert(state, (case, version.to_owned()));
        write(&self.folder, &self.about)
    }

    /// Counts the booted states by version.
    pub(crate) fn tally(&self) -> BTreeMap<&str, usize> {
        let mut tally = BTreeMap::new();
        for (_, version) in self.about.booted.values() {
            *tally.entry(version.as_str()).or_default() += 1;
        }
        tally
    }

    /// Returns a powered-off machine with the disk of the last cut.
    pub(crate) fn machine(&self) -> anyhow::Result<Cluster> {
        let options = ClusterOptions {
            firmware: Firmware::Uefi,
            registry: false,
            ..ClusterOptions::new(layout()?, image()?)
        };
        let machine = options.layout.machine(0);
        fs::rename(self.folder.join("cut.raw"), machine.join("disk.raw"))?;
        fs::copy(self.folder.join(UEFI_VARIABLES), machine.join(UEFI_VARIABLES))?;
        Cluster::prepare(&options)
    }
}

fn layout() -> anyhow::Result<Layout> {
    Layout::new(&project().join(".podium"), NAME)
}

fn write(folder: &std::path::Path, about: &RecordingInfo) -> anyhow::Result<()> {
    let (new, path) = (folder.join("about.new"), folder.join("about.json"));
    fs::write(&new, serde_json::to_string_pretty(about)?)?;
    fs::rename(new, path).context("save the recording's metadata")
}

/// Records the upgrade of a healthy machine that has an object in its store.
fn make(image_digest: String) -> anyhow::Result<RecordingInfo> {
    let options = ClusterOptions {
        firmware: Firmware::Uefi,
        registry: false,
        volatile_cache: true,
        ..blank(NAME)?
    };
    let folder = options.layout.cluster().join("recording");
    fs::create_dir_all(&folder)?;
    let mut rig = Rig::boot(&options)?;
    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    let written = json!({"metadata": {"name": WRITTEN}, "data": {"word": WORD}});
    rig.cluster.api()?.session()?.request("POST", CONFIG_MAPS, &written)?.json()?;
    ensure!(rig.cluster.machine(0).shut_down(WAIT_TIMEOUT)?, "the power button does nothing");

    let variables = options.layout.machine(0).join(UEFI_VARIABLES);
    fs::copy(variables, folder.join(UEFI_VARIABLES))?;
    rig.cluster.power_on()?;
    rig.cluster.wait_served(0, WAIT_TIMEOUT)?;
    let from = rig.cluster.machine(0).writes()?.entries().len();
    let next = NextVersion::after(&image)?;
    next.upload(&mut rig, 0)?;
    next.ask(&rig)?;
    rig.wait_blessed(&next.version)?;
    rig.cluster.machine(0).take_writes(&folder.join("disk.raw"), &folder.join("log"))?;
    let about = RecordingInfo { image: image_digest, from, booted: BTreeMap::new() };
    write(&folder, &about)?;
    Ok(about)
}
