//! Sparse copies and archives of disk images, without GNU's `cp` and `tar`, which macOS lacks.
//!
//! Holes are detected by content, so the result does not depend on the file system.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::path::Path;

use anyhow::Context as _;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The size of the smallest hole. It is a multiple of every common file system's block size.
const CHUNK_BYTES: usize = 64 << 10;
const TAR_BLOCK_BYTES: u64 = 512;
/// GNU tar's default record, to a multiple of which it pads an archive.
const TAR_RECORD_BYTES: u64 = 20 * TAR_BLOCK_BYTES;

/// Copies a file, and leaves holes in place of its zeros.
pub(crate) fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let write = || {
        let source = File::open(from)?;
        let mut target = File::create(to)?;
        target.set_len(source.metadata()?.len())?;
        for range in list_data(&source)? {
            target.seek(SeekFrom::Start(range.start))?;
            copy_range(&source, &range, &mut target)?;
        }
        io::Result::Ok(())
    };
    write().with_context(|| format!("copying {} to {}", from.display(), to.display()))
}

/// Writes a reproducible `.tar.gz` whose only file, `name`, is `from` extended with zeros to `bytes`. The format is that
/// of `tar --format=oldgnu --sparse` (GNU tar manual, "Old GNU Format").
pub(crate) fn archive(from: &Path, name: &str, bytes: u64, out: &Path) -> anyhow::Result<()> {
    let write = || {
        let source = File::open(from)?;
        let mut ranges = list_data(&source)?;
        // The last range gives the file its size, even if that ends in a hole.
        if ranges.last().is_none_or(|range| range.end < bytes) {
            ranges.push(bytes..bytes);
        }
        let mut encoder = GzEncoder::new(File::create(out)?, Compression::default());
        let headers = build_headers(name, bytes, &ranges)?;
        encoder.write_all(&headers)?;
        for range in &ranges {
            copy_range(&source, range, &mut encoder)?;
        }
        // Two empty blocks end the archive.
        let written = headers.len() as u64 + count_bytes(&ranges);
        let end = written.next_multiple_of(TAR_BLOCK_BYTES) + 2 * TAR_BLOCK_BYTES;
        let mut padding = io::repeat(0).take(end.next_multiple_of(TAR_RECORD_BYTES) - written);
        io::copy(&mut padding, &mut encoder)?;
        encoder.finish().map(drop)
    };
    write().with_context(|| format!("archiving {} in {}", from.display(), out.display()))
}

/// Returns the file's header, which has room for four ranges, and the extension headers with the others.
fn build_headers(name: &str, bytes: u64, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
    let fill = |entries: &mut [GnuSparseHeader], ranges: &mut std::slice::Iter<'_, Range<u64>>| {
        for (entry, range) in entries.iter_mut().zip(ranges) {
            entry.set_offset(range.start);
            entry.set_length(range.end - range.start);
        }
    };
    let mut header = Header::new_gnu();
    header.set_path(name)?;
    header.set_entry_type(EntryType::GNUSparse);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(count_bytes(ranges));
    let mut remaining = ranges.iter();
    let gnu = header.as_gnu_mut().ok_or(io::ErrorKind::InvalidData)?;
    gnu.set_real_size(bytes);
    fill(&mut gnu.sparse, &mut remaining);
    gnu.set_is_extended(remaining.len() > 0);
    header.set_cksum();
    let mut headers = header.as_bytes().to_vec();
    while remaining.len() > 0 {
        let mut extension = GnuExtSparseHeader::new();
        fill(extension.sparse_mut(), &mut remaining);
        extension.set_is_extended(remaining.len() > 0);
        headers.extend(extension.as_bytes());
    }
    Ok(headers)
}

fn count_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Returns the parts of a file that are not holes, in order.
fn list_data(mut file: &File) -> io::Result<Vec<Range<u64>>> {
    let length = file.metadata()?.len();
    let zeros = vec![0; CHUNK_BYTES];
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut ranges: Vec<Range<u64>> = Vec::new();
    file.rewind()?;
    for start in (0..length).step_by(CHUNK_BYTES) {
        let end = length.min(start + CHUNK_BYTES as u64);
        let chunk = &mut buffer[..usize::try_from(end - start).map_err(io::Error::other)?];
        file.read_exact(chunk)?;
        if zeros.starts_with(chunk) {
            continue;
        }
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = end,
            Some(_) | None => ranges.push(start..end),
        }
    }
    Ok(ranges)
}

fn copy_range(mut source: &File, range: &Range<u64>, target: &mut impl Write) -> io::Result<()> {
    source.seek(SeekFrom::Start(range.start))?;
    io::copy(&mut source.take(range.end - range.start), target).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};
    use std::process::Command;

    use super::*;

    /// Writes a file of 8 MiB without holes, which has this many separate pieces of data.
    fn write_disk(path: &Path, pieces: usize) -> Vec<u8> {
        let mut contents = vec![0; 8 << 20];
        for piece in 0..pieces {
            contents[piece * 2 * CHUNK_BYTES + piece] = 1;
        }
        fs::write(path, &contents).expect("written");
        contents
    }

    #[test]
    fn copy_has_the_same_contents_and_holes_for_zeros() {
        let folder = tempfile::tempdir().expect("a folder");
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        let mut contents = write_disk(&from, 3);
        contents.extend(b"a short last chunk");
        fs::write(&from, &contents).expect("written");
        copy(&from, &to).expect("copied");
        assert!(fs::read(&to).expect("read") == contents);
        assert!(to.metadata().expect("metadata").blocks() * 512 < 1 << 20);
    }

    #[test]
    fn archive_is_extracted_by_gnu_tar() {
        // Sizes from 8 GiB do not fit in the header's octal fields.
        for (pieces, bytes) in
            [(0, 8 << 20), (3, 1 << 30), (4, 1 << 30), (24, 8 << 20), (50, 20 << 30)]
        {
            let folder = tempfile::tempdir().expect("a folder");
            let (from, out) = (folder.path().join("from"), folder.path().join("out.tar.gz"));
            let contents = write_disk(&from, pieces);
            archive(&from, "disk.raw", bytes, &out).expect("archived");
            let mut tar = Command::new("tar");
            let output = tar.arg("-xzf").arg(&out).current_dir(&folder).output().expect("tar");
            assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
            let disk = File::open(folder.path().join("disk.raw")).expect("extracted");
            assert_eq!(disk.metadata().expect("metadata").len(), bytes);
            let mut start = vec![0; contents.len()];
            disk.read_exact_at(&mut start, 0).expect("read");
            assert!(start == contents, "{pieces} pieces");
        }
    }
}
