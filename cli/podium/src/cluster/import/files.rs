//! `podium volume-files`: the program that an import uploads to its temporary pods. It works in the current directory.

use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use podium_volume_files::{Packer, Root, UnpackOptions, WINDOW_BYTES, clear_attributes, unpack};

#[derive(Debug, Args)]
pub(crate) struct FilesArgs {
    /// What to do with the current directory.
    action: Action,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Pack,
    Unpack,
    Digest,
}

pub(super) const WHOLE_VOLUME: UnpackOptions =
    UnpackOptions { owner: None, root: Root::Always, inherits_permissions: false };

pub(crate) fn run(arguments: &FilesArgs) -> anyhow::Result<()> {
    let root = Path::new(".");
    match arguments.action {
        Action::Pack => {
            Packer::new(BufWriter::with_capacity(WINDOW_BYTES, io::stdout().lock())).pack(root)?;
        }
        Action::Unpack => {
            clear_attributes(root)?;
            let summary = unpack(root, BufReader::new(io::stdin().lock()), WHOLE_VOLUME)?;
            ensure!(
                summary.other_owners == 0 && summary.omissions == 0,
                "the volume cannot store all owners, extended attributes or special files"
            );
        }
        Action::Digest => {
            let mut hasher = DigestWriter(blake3::Hasher::new());
            Packer::new(&mut hasher).pack(root)?;
            writeln!(io::stdout(), "{}", hasher.0.finalize())?;
        }
    }
    Ok(())
}

struct DigestWriter(blake3::Hasher);

impl Write for DigestWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
