//! Recording of an upgrade: the initial disk and every write until the new version is marked good. It is cached between rounds and
//! recreated when the image changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::layout::Layout;
use podium_local_cluster::vm::UEFI_VARIABLES;
use podium_local_cluster::write_cache::Rng;
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::power_cuts::{PowerCut, Replay};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, default_options, image, project};
use podium_qemu_tests::versions::NextVersion;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{CONFIG_MAPS, WORD, WRITTEN};

const NAME: &str = "upgrade-cuts";

/// A recorded upgrade that can be replayed up to any write.
pub(crate) struct Recording {
    folder: PathBuf,
    about: RecordingInfo,
    replay: Replay,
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
        let replay =
            Replay::open(folder.join("disk.raw"), &folder.join("log"), folder.join("scratch.raw"))?;
        let recording = Self { folder, about, replay };
        println!("{} writes and flushes from the order to the blessing", recording.points());
        Ok(recording)
    }

    fn points(&self) -> usize {
        self.replay.log().entries().len() - self.about.from
    }

    /// Maps a case to a cut. Each point has two cases: all writes persist, or one unflushed write is lost.
    pub(crate) fn cut(&self, case: u64) -> anyhow::Result<PowerCut> {
        let point = self.about.from + 1 + usize::try_from(case / 2)? % self.points();
        let writes = self.replay.list_volatile_writes(point);
        if case.is_multiple_of(2) || writes.is_empty() {
            return Ok(PowerCut { point, lost: Vec::new(), torn: None });
        }
        let chosen = usize::try_from(Rng::new(case).below(writes.len() as u64))?;
        Ok(PowerCut { point, lost: vec![writes[chosen]], torn: None })
    }

    /// Builds the disk as it would be after the cut.
    pub(crate) fn disk_after(&mut self, cut: &PowerCut) -> anyhow::Result<PathBuf> {
        let disk = self.folder.join("cut.raw");
        self.replay.build_disk(cut, &disk)?;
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
            ..default_options(layout()?, image()?)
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
