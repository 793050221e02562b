//! `podium backup cp`: copies a file or directory out of a volume in a backup. It downloads only the blocks that it needs.

use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use podium_backup::VolumeReader;
use podium_restore::find_key;
use podium_volume_files::{FilesError, Owner, WINDOW_BYTES, ext4};
use tokio::runtime::Runtime;

use super::contents::{Backup, SEARCH_SCOPE};
use super::source::Source;
use crate::cluster::object_restore::add_exit_code;
use crate::cluster::volumes::copy::{ClaimPath, parse_local, print_summary, receive};
use crate::progress;

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    source: Source,
    /// The file or directory, such as `data:/photos/2026`. Of a directory, the contents are copied.
    #[arg(value_name = "CLAIM:PATH")]
    path: ClaimPath,
    /// A local path. Files with the same names are replaced, and all others stay.
    #[arg(value_name = "TARGET", value_parser = parse_local)]
    target: PathBuf,
    /// Namespace of the claim. Needed if several namespaces have a match.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Give the copies this owner.
    #[arg(long, value_name = "UID:GID")]
    owner: Option<Owner>,
}

struct Image<'a> {
    volume: VolumeReader<'a>,
    runtime: &'a Runtime,
}

impl ext4::Image for Image<'_> {
    fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.runtime.block_on(self.volume.read_at(buffer, offset)).map_err(io::Error::other)
    }
}

pub(super) fn run(
    dir: &Path,
    Options { source, path, target, namespace, owner }: &Options,
) -> anyhow::Result<()> {
    let backup = Backup::open(dir, source)?;
    let selector = format!("pvc/{}", path.claim).parse()?;
    let namespace = path.choose_namespace(namespace.as_deref())?;
    let claim = find_key(backup.restorable_keys(), &selector, namespace, SEARCH_SCOPE)
        .map_err(add_exit_code)?;
    let volume = backup
        .find_volume(&claim)
        .with_context(|| format!("the backup does not have the data of {selector}"))?;
    progress::note(format!(
        "The backup {} has {}.",
        backup.root.name(),
        super::partial::describe_age(&claim, volume)
    ));
    let runtime = &backup.runtime;
    let mut image =
        Image { volume: runtime.block_on(VolumeReader::open(backup.reader(), volume))?, runtime };
    let (input, output) = io::pipe()?;
    let (packed, received) = progress::during("copying", || {
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| receive(path, target, input, *owner));
            let output = BufWriter::with_capacity(WINDOW_BYTES, output);
            let packed = ext4::pack(&mut image, &Path::new("/").join(&path.path), output);
            (packed, receiver.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    });
    // If one side fails, the other finds the pipe closed.
    match packed {
        Ok(()) | Err(FilesError::Send(_)) => print_summary(&received?),
        Err(error) => Err(error.into()),
    }
}
