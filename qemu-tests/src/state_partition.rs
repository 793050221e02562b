//! Offline access to a machine's STATE partition through e2fsprogs. Nothing is mounted, so root is not needed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian::run;
use podium_local_cluster::disk::{copy_part, partition};
use podium_store::disk::os::OsDisk;
use podium_store::{
    Config, Encryption, MemberId, NoTransport, Store, StoreHandle as _, TokioRuntime,
};

/// STATE's partition number, after the boot partition.
const NUMBER: u64 = 2;
/// Search path for e2fsprogs, because a user's PATH may lack the sbin directories.
const PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";

/// A copy of the partition.
#[derive(Debug)]
pub struct StatePartition {
    file: PathBuf,
}

impl StatePartition {
    /// Copies STATE from `disk` and replays its journal, as a mount would.
    pub fn copy(disk: &Path, file: PathBuf) -> anyhow::Result<Self> {
        copy_part(disk, partition(disk, NUMBER)?, &file)?;
        run(program("e2fsck", &["-p", "-E", "journal_only"], &file))?;
        Ok(Self { file })
    }

    /// Runs a full e2fsck. The error includes its output.
    pub fn check(&self) -> anyhow::Result<()> {
        let output = program("e2fsck", &["-f", "-n"], &self.file).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "STATE is damaged: {}", said.trim());
        Ok(())
    }

    /// Extracts a directory, given relative to STATE's root, into `into`.
    pub fn extract(&self, folder: &str, into: &Path) -> anyhow::Result<PathBuf> {
        let request = format!("rdump {folder} {}", into.display());
        run(program("debugfs", &["-R", &request], &self.file))?;
        let copy = into.join(Path::new(folder).file_name().context("the root has no name")?);
        ensure!(copy.is_dir(), "STATE has no {folder}");
        Ok(copy)
    }
}

/// Opens the store of a single voter in a copy of `lib/podium`, and returns the values of its records as text.
pub fn read_store(folder: &Path) -> anyhow::Result<Vec<String>> {
    let member = std::fs::read_to_string(folder.join("identity/member"))?;
    let member = MemberId(u64::from_str_radix(member.trim(), 16)?);
    let encryption = Some(Encryption { random: Encryption::system_random, begins_seconds: None });
    let config = Config { encryption, ..Config::new(member) };
    let disk = Arc::new(OsDisk::open(folder.join("raft"))?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let store = Store::<TokioRuntime>::open(config, disk, Arc::new(NoTransport)).await?;
        let view = store.read().await?;
        store.shutdown().await;
        Ok(view.range("").map(|record| String::from_utf8_lossy(&record.value).into()).collect())
    })
}

/// Fills STATE with a file that no pod owns, so that eviction cannot free it. Reserved blocks stay free. The machine must have shut down
/// cleanly.
pub fn fill(disk: &Path) -> anyhow::Result<()> {
    let device =
        PathBuf::from(format!("{}?offset={}", disk.display(), partition(disk, NUMBER)?.start));
    let said = String::from_utf8(run(program("dumpe2fs", &["-h"], &device))?)?;
    let number = |name: &str| -> anyhow::Result<u64> {
        let line = said.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Ok(line.with_context(|| format!("the output of dumpe2fs has no {name}"))?.trim().parse()?)
    };
    ensure!(!said.contains("needs_recovery"), "STATE was not unmounted");
    let blocks = number("Free blocks")?.saturating_sub(number("Reserved block count")?);
    let requests = tempfile::NamedTempFile::new()?;
    let last = blocks.saturating_sub(1);
    std::fs::write(&requests, format!("write /dev/null filling\nfallocate filling 0 {last}\n"))?;
    let file = requests.path().display().to_string();
    run(program("debugfs", &["-w", "-f", &file], &device))?;
    let said = String::from_utf8(run(program("debugfs", &["-R", "stat filling"], &device))?)?;
    ensure!(said.contains("EXTENTS"), "STATE could not be filled: {said}");
    Ok(())
}

fn program(name: &str, arguments: &[&str], file: &Path) -> Command {
    let mut command = Command::new(name);
    command.args(arguments).arg(file).env("PATH", PATH);
    command
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    /// A disk with a file system of 64 MiB in its second partition.
    fn disk(folder: &Path) -> PathBuf {
        let (disk, system, tree) =
            (folder.join("disk"), folder.join("system"), folder.join("tree"));
        std::fs::create_dir_all(tree.join("lib/podium")).expect("made");
        std::fs::write(tree.join("lib/podium/word"), "kept").expect("written");
        File::create(&system).expect("a file").set_len(64 << 20).expect("a hole");
        let tree = tree.display().to_string();
        run(program("mke2fs", &["-q", "-F", "-t", "ext4", "-d", &tree], &system)).expect("made");
        let file = File::create(&disk).expect("a file");
        let sectors = [2048_u64, 2047 + (64 << 11)].map(u64::to_le_bytes).concat();
        file.write_all_at(&sectors, 1024 + 128 + 32).expect("written");
        file.write_all_at(&std::fs::read(&system).expect("read"), 1 << 20).expect("written");
        disk
    }

    #[test]
    fn state_copy_extracts_files_and_detects_corruption() {
        let folder = tempfile::tempdir().expect("a folder");
        let disk = disk(folder.path());
        let state = StatePartition::copy(&disk, folder.path().join("state")).expect("copied");
        state.check().expect("whole");
        let copy = state.extract("lib/podium", folder.path()).expect("extracted");
        assert_eq!(std::fs::read(copy.join("word")).expect("a file"), b"kept");
        assert!(state.extract("lib/absent", folder.path()).is_err());
        run(program("debugfs", &["-w", "-R", "clri lib/podium/word"], &state.file))
            .expect("spoiled");
        assert!(state.check().is_err());
    }

    #[test]
    fn fill_leaves_only_reserved_blocks() {
        let folder = tempfile::tempdir().expect("a folder");
        let disk = disk(folder.path());
        fill(&disk).expect("filled");
        let state = StatePartition::copy(&disk, folder.path().join("state")).expect("copied");
        state.check().expect("whole");
        let said = run(program("dumpe2fs", &["-h"], &state.file)).expect("it speaks");
        let said = String::from_utf8(said).expect("text");
        let number = |name| {
            let line = said.lines().find(|line| line.starts_with(name)).expect("a line");
            line.rsplit(' ').next().and_then(|it| it.parse::<u64>().ok()).expect("a number")
        };
        let (free, reserved) = (number("Free blocks:"), number("Reserved block count:"));
        assert!(free <= reserved && free + 16 > reserved, "{free} of {reserved}");
    }
}
