//! The power fails in the midst of an upgrade, at every write and flush that a real one makes: one of the two versions boots, and has
//! what was written before.
//!
//! ```text
//!  recorded once   the disk before, and all writes from the order to the blessing: the node's, PID 1's, the firmware's
//!  each case       the disk as a cut leaves it ──► STATE is whole and its store has the object
//!                          │
//!                          └──► a state that has not booted yet ──► boots, is Ready, and has the object
//! ```
//!
//! Most cuts leave what others have left: STATE differs by a few lines of a log, and an image that has no name yet by how much of it is
//! there. What a boot depends on is what [`state_of`] tells, and each of those states boots once. That the store outlives a cut anywhere
//! is also shown under load (`vm::power_loss`), and that a name leads nowhere but to a whole image in `podium_init::slots`.
//!
//! What this does not show: cuts while the firmware writes its variables. An upgrade to a newer version needs none.

mod recording;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_image::disk::read_esp;
use podium_init::flight_recorder;
use podium_local_cluster::Cluster;
use podium_qemu_tests::scenario::BOOT_LIMIT;
use podium_qemu_tests::state_partition::StatePartition;
use podium_store::disk::os::OsDisk;
use podium_store::{
    Config, Encryption, MemberId, NoTransport, Store, StoreHandle as _, TokioRuntime,
};
use ring::digest::{SHA256, digest};

use recording::Recording;

pub(crate) const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub(crate) const WRITTEN: &str = "before-the-upgrade";
/// It stands nowhere else on the disk.
pub(crate) const WORD: &str = "quercus-suber-1729";

/// Cuts the power in an upgrade.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The first case. Behind the last point, they begin anew with other writes that are lost.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// How many.
    #[arg(long, default_value_t = 2000)]
    cases: u64,
}

pub(crate) fn run(arguments: Arguments) -> anyhow::Result<()> {
    let Arguments { first, cases } = arguments;
    let (mut recording, started, mut failed) = (Recording::open()?, Instant::now(), 0);
    for case in first..first + cases {
        if let Err(error) = try_case(&mut recording, case) {
            failed += 1;
            println!("case {case}: {error:#}");
            println!("to repeat it: podium-e2e upgrade-power-loss --first {case} --cases 1");
        }
    }
    println!(
        "{cases} cuts in {:.0} s; so many different states have booted, by version: {:?}",
        started.elapsed().as_secs_f64(),
        recording.tally()
    );
    ensure!(failed == 0, "{failed} cuts were not survived");
    Ok(())
}

fn try_case(recording: &mut Recording, case: u64) -> anyhow::Result<()> {
    let cut = recording.cut(case)?;
    let disk = recording.disk_after(cut)?;
    let room = recording.room()?;
    let state = state_of(&disk, room.path()).with_context(|| format!("{cut:?}"))?;
    drop(room);
    if recording.has_booted(&state) {
        return Ok(());
    }
    let started = Instant::now();
    let mut cluster = recording.machine()?;
    let version = boot(&mut cluster)
        .with_context(|| format!("{cut:?} left\n{state}{}", cluster.consoles()))?;
    let took = started.elapsed().as_secs_f64();
    println!("case {case}, {cut:?}: {version} boots in {took:.0} s from\n{state}");
    recording.note(state, case, &version)
}

/// Which version boots, if it serves and has the object.
fn boot(cluster: &mut Cluster) -> anyhow::Result<String> {
    cluster.power_on()?;
    let report = cluster.wait_served(0, BOOT_LIMIT)?;
    let kept = cluster.api()?.get(&format!("{CONFIG_MAPS}/{WRITTEN}"))?.json()?;
    ensure!(kept["data"]["word"] == WORD, "what was written is {kept}");
    Ok(report["version"].as_str().context("it does not say what runs")?.to_owned())
}

/// What the next boot depends on: the names and contents of the boot partition, how far the machine's last boot had come, and which
/// order the node remembers. Fails if STATE is damaged, or its store has lost the object.
fn state_of(disk: &Path, room: &Path) -> anyhow::Result<String> {
    let state = StatePartition::copy(disk, room.join("state"))?;
    state.check()?;
    let folder = state.extract("lib/podium", room)?;
    ensure!(holds_the_word(&folder)?, "the store has lost the object");
    let mut text = String::new();
    for (name, bytes) in read_esp(disk)? {
        let digits = |bytes: &[u8]| {
            let digest = digest(&SHA256, bytes);
            digest.as_ref().iter().take(6).map(|byte| format!("{byte:02x}")).collect()
        };
        let contents = bytes.as_deref().map_or_else(|| "cannot be read".to_owned(), digits);
        writeln!(text, "  {name} {contents}")?;
    }
    let boots = flight_recorder::boots(&folder.join("recorder"));
    let last = boots.first().context("no boot is on record")?;
    let end = last.evidence().end.unwrap_or_else(|| "goes on".to_owned());
    let order = std::fs::read(folder.join("os/tried")).unwrap_or_default();
    writeln!(text, "  {} {end}; tried {order:?}", last.about.version)?;
    Ok(text)
}

/// Whether a copy of a machine's store opens, and has the word.
fn holds_the_word(folder: &Path) -> anyhow::Result<bool> {
    let member = std::fs::read_to_string(folder.join("identity/member"))?;
    let member = MemberId(u64::from_str_radix(member.trim(), 16)?);
    let encryption = Some(Encryption { random: Encryption::system_random, begins_seconds: None });
    let config = Config { encryption, ..Config::new(member) };
    let disk = Arc::new(OsDisk::open(folder.join("raft"))?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let store = Store::<TokioRuntime>::open(config, disk, Arc::new(NoTransport)).await?;
        let view = store.read().await?;
        store.shutdown().await;
        Ok(view.range("").any(|record| String::from_utf8_lossy(&record.value).contains(WORD)))
    })
}
